"""Adds a certificate field to a copy of the code, as the manual describes, and checks that it works everywhere."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import attrs
import pytest

from acme_manager.agent.config.model import AgentConfig, CommonSection, ConfiguredCertificate, ListedCertificate
from acme_manager.agent.run.plan.model import PlanInput, StepAction
from acme_manager.agent.run.plan.planner import plan_steps
from acme_manager.agent.server.client import build_request_from_config, build_request_params
from acme_manager.common.config.schema import parse_section
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.certificate import ADDITIONAL_FIELDS, certificate_from_json, certificate_to_json
from acme_manager.domain.hosts.service_snippets import build_agent_config_entry
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

ROOT = Path(__file__).parents[4]
ADDED = {
    "\n    def __hash__(self)": '    contact: str = ""\n',
    "\n\nclass FieldChangeEffect(enum.Enum)": '    contact: str = ""\n',
    ')\n"""Defines how the API': (
        '    CertificateField("contact", "Contact", FieldChangeEffect.METADATA_ONLY, '
        'FieldUsage.COLUMN | FieldUsage.API_SEARCH, "Whom"),\n'
    ),
}
"""The lines to insert into domain/certificates/certificate.py, keyed by the text that follows them."""


def test_new_field_works_in_agent_api_ui_and_audit_log(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "acme_manager", tmp_path / "acme_manager")
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    file = tmp_path / "acme_manager/domain/certificates/certificate.py"
    text = file.read_text()
    for place, line in ADDED.items():
        assert text.count(place) == 1
        text = text.replace(place, line + place)
    file.write_text(text)
    command = [sys.executable, "-c", f"import trio, {__name__} as new; trio.run(new.journey)"]
    paths = {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    process = subprocess.run(command, check=False, cwd=tmp_path, env=os.environ | paths, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr


async def journey() -> None:
    """Follow the new field from the agent's configuration through the API, the UI and the audit log."""
    assert ADDITIONAL_FIELDS[-1].name == "contact"
    entry = {"domain": "example.com", "issuer": "test", "key_type": "ec256", "contact": "anna"}
    configured, problems = parse_section(entry, ConfiguredCertificate)
    assert configured is not None, problems
    config = AgentConfig(common=CommonSection(certificate_deploy=True), certificates=(configured,))
    async with open_audited() as api:
        caller = api.token()
        url = "/api/v1/certificate"
        request = build_request_from_config(configured, config.common)
        assert (await api.client.post(url, json=request, headers=caller)).status_code == 201
        (listed,) = await (await api.client.get(f"{url}/metadata?q=anna", headers=caller)).get_json()
        present = ListedCertificate(**certificate_to_json(certificate_from_json(listed)))
        assert build_request_params(present)["contact"] == build_agent_config_entry(present)["contact"] == "anna"

        other = AgentConfig(common=config.common, certificates=(attrs.evolve(configured, contact="ben"),))
        (step,) = plan_steps(
            PlanInput(config=other, server={configured.identity: present}, disk={}, record={}, unix_now=0.0)
        )
        assert (step.action, step.reason) == (StepAction.CHANGE, "contact changed")

        admin = await administrator(api)
        place = "?owner=alice&issuer=test&domain=example.com"
        form = (await admin.get(f"certificate-update{place}")).form("certificate-update")
        assert (await admin.submit(form, contact="ben")).goes_to.endswith("said=changed")
        assert "Contact ben" in (await admin.get(f"certificate{place}")).text
        table = await admin.get("certificates?columns=contact&sort=contact")
        assert "Contact" in table.text
        assert "ben" in table.text
        audit_result = await api.services.audit.search(AuditSearchCriteria(action="certificate.update"), limit=10)
        assert [record.detail.endswith("contact: anna → ben") for record in audit_result.entries] == [True]
