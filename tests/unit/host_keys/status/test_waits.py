"""What people see while a certificate waits for its host or for a person, and what other requests get meanwhile."""

from __future__ import annotations

import json
import re

import pytest

from tests.unit.host_keys.status.site import HOST_NAME, QUERY, SHOP, WWW, wait_until
from tests.unit.host_keys.steps import accept_server_key
from tests.unit.host_keys.world import IDENTITY
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def revoke_host_token(site):
    await site.cli(f"token revoke {site.world.certificate.key_token} --yes")


@pytest.mark.parametrize("command", ["update {} --key-type ec384 --yes", "renew {}", "move-key {} --to server"])
async def test_request_that_would_drop_a_pending_edit_is_refused(site, command):
    await site.start_pending_edit()
    output = await site.cli(f"certificate {command.format(SHOP)}", 1)
    assert f"add {WWW}" in output
    assert "certificate cancel-order" in output
    assert "Try again in" not in output
    await site.answer()
    assert site.world.certificate.san == WWW


@pytest.mark.parametrize("first", [{"key_type": "ec384"}, {"labels": "app=shop"}, {"revoke": True}])
async def test_second_edit_has_to_include_every_pending_change(site, first):
    await site.world.send("PUT", "", 503, san=WWW, **first)
    await site.world.send("PUT", "", 409, san=WWW, reuse_key=True, labels=site.world.certificate.labels)
    await site.world.send("PUT", "", 503, san=WWW, reuse_key=True, **first)
    await site.answer()
    assert (site.world.certificate.san, site.world.certificate.reuse_key) == (WWW, True)


async def test_edit_is_refused_if_the_host_has_no_token(site):
    await revoke_host_token(site)
    assert "acme-manager host add" in (await site.world.send("PUT", "", 409, san=WWW))["detail"]
    assert [attempt["outcome"] for attempt in (await site.get_details())["attempts"]].count("failed") == 0
    await site.world.send("PUT", "", labels="state=retired")


async def test_pending_edit_fails_when_the_token_of_its_host_is_revoked(site):
    await site.start_pending_edit()
    await revoke_host_token(site)
    await wait_until(lambda: not site.api.harness.jobs.is_running(site.world.certificate.key))
    details = await site.get_details()
    assert details["attempts"][0]["cause"] == "host_token"
    assert "acme-manager host add" in details["message"]


async def test_key_replacement_names_the_step_after_revoking_the_token_of_the_host(site):
    token_id = site.world.certificate.key_token
    async with site.running_operations():
        output = await site.cli(f"certificate replace-key {SHOP} --revoke-token {token_id} --yes", 4)
    assert "First run a new install command" in output


async def test_certificate_of_a_removed_host_is_revoked_by_the_advice(site):
    browser = await administrator(site.api)
    page = await browser.get(f"hosts-dismiss?owner=alice&host={HOST_NAME}")
    assert "no longer renewed" in page.id("unused-certificates").text
    assert "no longer renewed" in await site.cli(f"host remove {HOST_NAME} --yes")
    async with site.running_operations():
        output = await site.cli(f"certificate replace-key {SHOP} --yes", 4)
        assert "acme-manager certificate revoke" in json.dumps(await site.list_alerts())
        (command,) = re.findall(r"`acme-manager (certificate revoke [^`]+)`", output)
        await site.cli(f"{command} --yes")
    assert len(site.api.harness.ca.revoked) == 1
    assert await site.list_alerts() == []


async def test_host_key_of_a_removed_host_is_revoked_without_waiting(site):
    await site.cli(f"host remove {HOST_NAME} --yes")
    async with site.running_operations():
        assert "needs a new install command" in await site.cli(f"certificate replace-key {SHOP} --revoke-now --yes")
    assert len(site.api.harness.ca.revoked) == 1


async def test_unconfirmed_pinned_key_is_no_unexpected_error(site):
    await site.world.send("PUT", "", reuse_key=True)
    await site.world.send("POST", "/move-key", 409, to="server")
    details = await site.get_details()
    assert details["attempts"][0]["cause"] == "pinned_key"
    assert "only after a confirmation" in details["message"]
    assert "unexpected" not in json.dumps(details)


async def test_certificate_shows_that_its_host_has_to_accept_a_server_key(site):
    await site.world.send("POST", "/move-key", to="server")
    await site.host.run()
    command = f"sudo acme-manager-client accept-server-key {IDENTITY}"
    page = await (await administrator(site.api)).get(f"certificate?{QUERY}")
    for output in (page.text, await site.cli(f"certificate show {SHOP}")):
        assert f"the agent on {HOST_NAME} needs your consent" in output
        assert command in output
        assert "Deploying" not in output
    (alert,) = await site.list_alerts()
    assert command in json.dumps(alert)
    await accept_server_key(site.host)
    assert "consent" not in (await site.get_details())["message"]
    assert await site.list_alerts() == []
