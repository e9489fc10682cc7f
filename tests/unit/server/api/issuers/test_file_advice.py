"""Advice names the one place where an issuer or DNS credentials can be changed."""

from __future__ import annotations

import re

import attrs
import pytest

from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import DnsFailed
from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.explanation import explain_alert
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.runbook import DefiningFiles, load_runbook_entries
from acme_manager.domain.alerts.visibility import Reader
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import send
from tests.unit.server.services.harness import ALICE, certificate_params

EDITS_STORED_ENTRY = re.compile(
    r"(dns|issuer) update|\b(edit|set|correct)\b[^.]* on the (Issuers|DNS providers) page", re.IGNORECASE
)


def test_no_runbook_entry_edits_a_file_entry_in_the_web_ui():
    files = DefiningFiles(issuer="/etc/file", dns_credentials="/etc/file")
    for key, entry in load_runbook_entries().items():
        alert = summarize_problem(
            Problem(key="key", code=key, names=("name",), reason="It failed", defining_files=files), Reader()
        )
        assert not EDITS_STORED_ENTRY.search(alert.detail), key
        assert ("/etc/file" in explain_alert(alert).advice) is any(step.edits for step in entry.steps), key


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_issued", [False, True])
@pytest.mark.parametrize(
    ("challenge", "place"),
    [("rfc2136", "in /etc/.env."), ("file", "in /etc/config.yml."), ("stored", "on the DNS providers page.")],
)
async def test_rejected_credentials_are_corrected_where_they_are_defined(monkeypatch, challenge, place, is_issued):
    async def reject(*_):
        raise DnsFailed("denied", cause="credentials")

    credentials = {
        name: DnsCredentials(name=name, provider="pdns", is_stored=name == "stored") for name in ("file", "stored")
    }
    async with open_api() as api:
        settings = api.services.settings
        files = {"config_file": "/etc/config.yml", "env_file": "/etc/.env"}
        settings.apply_config(attrs.evolve(settings.config, dns_credentials=credentials, **files))
        api.harness.base.solvers.apply_credentials(settings.config)
        order = api.harness.certificates.request
        if is_issued:
            await order(ALICE, certificate_params(dns_challenge=challenge))
            order = api.harness.certificates.update
        monkeypatch.setattr(api.harness.ca, "place_order", reject)
        with pytest.raises(DnsFailed):
            await order(ALICE, certificate_params(dns_challenge=challenge, san="www.example.com"))
        assert f"credentials {place}" in str(await send(api, "GET /alerts", 200))
