"""Key replacements and bulk operations for certificates whose key is on their host."""

from __future__ import annotations

import json

import pytest

from acme_manager.admin_cli.commands.certificates import revocation
from tests.unit.host_keys.status.site import HOST_NAME, QUERY, SHOP, wait_until
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import read_json
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def post(site, path, expect, **body):
    return await read_json(await site.api.client.post(f"/api/v1/{path}", json=body, headers=ADMIN), expect)


@pytest.mark.parametrize("interface", ["ui", "cli"])
async def test_certificate_of_an_offline_host_is_revoked_at_once_and_replaced_later(site, interface, monkeypatch):
    monkeypatch.setattr(revocation, "_CSR_TIMEOUT_SECONDS", 0.0)
    revoked = site.api.harness.ca.revoked
    leaked_key = site.world.read_served_key(site.host)
    await site.world.send("POST", "/renew")
    await site.world.run(site.host)
    async with site.running_operations():
        output = await site.cli(f"certificate replace-key {SHOP} --yes", 4)
        assert f"a CSR from the host {HOST_NAME}" in output
        assert "--revoke-now" in output
        (alert,) = await site.list_alerts()
        assert "--revoke-now" in json.dumps(alert)
        assert not revoked

        if interface == "cli":
            await site.cli(f"certificate replace-key {SHOP} --revoke-now --yes")
        else:
            browser = await administrator(site.api)
            form = (await browser.get(f"certificate-replace-key?{QUERY}")).form("certificate-replace-key")
            assert (await browser.submit(form, revoke_now="on")).goes_to
        assert [reason for _, reason in revoked] == [1, 1]
        assert site.world.certificate.revoked_at
        assert site.is_waiting

        await site.answer()
    assert not site.world.certificate.revoked_at
    assert site.world.read_served_key(site.host) != leaked_key


async def test_only_a_compromised_key_is_revoked_without_waiting(site):
    problem = await site.world.send("POST", "/replace-key", 400, reason="superseded", revoke_now=True)
    assert "'revoke_now' applies only" in problem["detail"]
    assert not site.api.harness.operations.list_operations()


async def test_bulk_operation_changes_the_key_type_and_reports_the_wait(site):
    params = {"owners": ["alice"], "new_key_type": "ec384"}
    async with site.running_operations():
        preview = await post(site, "operations/replace", 200, preview=True, **params)
        assert any("wait for a CSR from their host: 1" in warning for warning in preview["warnings"])
        operation = await post(site, "operations/replace", 202, **params)
        await wait_until(lambda: site.is_waiting)
        site.advance(minutes=1)
        assert (await site.get(f"operations/{operation['id']}"))["waiting_for_host"] == 1
        await site.answer()
        progress = await site.get(f"operations/{operation['id']}")
    assert (progress["left"], progress["waiting_for_host"]) == (0, 0)
    assert site.world.certificate.encryption == "ECDSA-384"


async def test_aborted_operation_ends_the_order_that_waits(site):
    before = site.world.certificate
    async with site.running_operations():
        operation = await post(site, "operations/replace", 202, owners=["alice"], new_key_type="ec384")
        await wait_until(lambda: site.is_waiting)
        await site.cli(f"operation abort {operation['id']} --yes")
        await wait_until(lambda: not site.api.harness.jobs.is_running(before.key))
        await site.world.run(site.host)
        assert site.world.certificate == before
        assert await site.list_alerts() == []


async def test_preview_after_a_compromise_lists_the_token_that_supplies_the_new_key(site):
    params = {"owners": ["alice"], "revoke": True, "reason": "keyCompromise"}
    preview = await post(site, "operations/replace", 200, preview=True, **params)
    assert [reader["id"] for reader in preview["readers"]] == [site.world.certificate.key_token]
    assert [(reader["reads_keys"], reader["supplies_keys"]) for reader in preview["readers"]] == [(False, True)]
    output = await site.cli("operation replace --owner alice --revoke-old --reason keyCompromise --dry-run")
    assert "can't read the new keys, but sends the CSRs" in output


async def test_key_replacement_does_not_say_that_the_host_token_reads_the_new_key(site):
    page = await (await administrator(site.api)).get(f"certificate-replace-key?{QUERY}")
    assert "Token that supplies the new key" in page.text
    output = await site.cli(f"certificate replace-key {SHOP} --yes --no-wait")
    assert "can't read the new key, but sends the CSRs" in output
    assert "new install command" in output
