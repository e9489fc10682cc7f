"""What other commands do while an order waits for its host, which can take days."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest
import yaml

from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.audit.entries import AuditOrigin
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.renewal import renewals
from tests.unit.host_keys.status.site import SHOP, WWW, wait_until
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import read_json

pytestmark = pytest.mark.exhaustive


async def export_to_file(site, **changes):
    (certificate,) = yaml.safe_load((await site.run_cli("export")).stdout)["certificates"]
    file = site.world.folder / "certificates.yml"
    file.write_text(yaml.safe_dump({"version": 1, "certificates": [certificate | changes]}))
    return file


async def start_key_type_change(site) -> str:
    body = {"owners": ["alice"], "new_key_type": "ec384"}
    response = await site.api.client.post("/api/v1/operations/replace", json=body, headers=ADMIN)
    operation = await read_json(response, 202)
    await wait_until(lambda: site.is_waiting)
    return operation["id"]


async def wait_until_order_has_ended(site):
    await wait_until(lambda: not site.api.harness.jobs.is_running(site.world.certificate.key))


@pytest.mark.parametrize("changes", [{}, {"labels": {"team": "web"}}])
async def test_apply_cancels_a_pending_edit_that_the_file_lacks(site, changes):
    file = await export_to_file(site, **changes)
    await site.start_pending_edit()
    assert f"cancels a pending edit: add {WWW}" in await site.cli(f"diff -f {file}", 1)
    await site.cli(f"apply -f {file} --yes")
    await site.world.run(site.host)
    assert (site.world.certificate.san, site.is_waiting) == ("", False)
    assert "No changes." in await site.cli(f"diff -f {file}")


async def test_apply_replaces_a_pending_edit_only_if_the_file_differs(site):
    file = await export_to_file(site, san=[WWW])
    for _ in range(2):
        assert "cancels" not in await site.cli(f"apply -f {file} --yes", 4)
    file = await export_to_file(site, key_type="ec384")
    assert "cancels a pending edit" in await site.cli(f"apply -f {file} --yes", 4)
    await site.answer()
    assert (site.world.certificate.san, site.world.certificate.encryption) == ("", "ECDSA-384")


async def test_paused_operation_orders_nothing_until_it_is_resumed(site, monkeypatch):
    monkeypatch.setattr(renewals, "_SHORT_RETRY_DELAY", timedelta())
    before = site.world.certificate
    file = await export_to_file(site)
    async with site.running_operations():
        operation_id = await start_key_type_change(site)
        assert "No changes." in await site.cli(f"diff -f {file}")  # the operation's order is no edit
        await site.cli(f"operation pause {operation_id}")
        await wait_until_order_has_ended(site)
        await site.world.run(site.host)
        assert site.world.certificate == before
        await site.cli(f"operation resume {operation_id}")
        await wait_until(lambda: site.is_waiting)
        await site.answer()
    assert site.world.certificate.encryption == "ECDSA-384"


async def test_update_token_learns_of_the_wait_and_its_revocation_cancels_the_edit(site):
    token = json.loads((await site.run_cli("token create --owner alice --scope update --json")).stdout)
    headers = {"Authorization": f"Bearer {token['token']}"}
    body = {"issuer": "test", "domain": SHOP, "san": WWW}
    problem = await read_json(await site.api.client.put("/api/v1/certificate", json=body, headers=headers), 503)
    assert WWW in problem["csr_wait"]["names"]
    await site.cli(f"token revoke {token['id']} --yes")
    await wait_until_order_has_ended(site)
    await site.world.run(site.host)
    assert not site.world.certificate.san
    assert f"the token {token['id']} that requested it" in (await site.get_details())["attempts"][0]["error"]


@pytest.mark.parametrize(("offboarded", "san"), [("anna", ""), ("ben", WWW)])
async def test_offboarding_cancels_only_the_pending_edits_of_that_person(site, offboarded, san):
    params = CertificateParams(issuer="test", domain=SHOP, san=WWW)
    with acting_for(AuditOrigin(actor="oidc Anna")):
        await site.api.services.certificates.actions.begin_update(build_administrator_token("alice"), params)
    await wait_until(lambda: site.is_waiting)
    await site.cli(f"user offboard {offboarded} --force --yes")
    await site.answer()
    assert site.world.certificate.san == san


async def test_audit_log_records_a_pending_edit_as_accepted(site):
    async with audited(site.api):
        await site.start_pending_edit()
        (entry,) = (entry for entry in await entries(site.api) if entry["action"] == "certificate.update")
    assert (entry["status"], entry.get("error", "")) == (202, "")


async def test_rename_names_the_order_that_waits(site):
    await site.start_pending_edit()
    output = await site.cli(f"certificate rename {SHOP} shop --yes", 1)
    assert "certificate cancel-order" in output
    assert "Try again in" not in output


async def test_deletion_ends_the_order_that_waits(site):
    await site.start_pending_edit()
    await site.cli(f"certificate delete {SHOP} --yes")
    assert (site.world.certificate, site.api.services.orders.open_orders.records) == (None, {})
