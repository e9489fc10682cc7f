"""The alerts about a host that sends no CSR, and about a certificate whose key holder is gone."""

from __future__ import annotations

import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport
from tests.unit.host_keys.status.site import HOST_NAME, SHOP, wait_until
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def get_only_alert(site):
    (alert,) = await site.list_alerts()
    return alert["title"], [step["command"] for step in alert["steps"] if step.get("command")]


async def test_unanswered_request_raises_one_alert_until_the_agent_runs(site):
    await site.start_pending_edit()
    site.advance(hours=3)
    title = f"{SHOP} waits for a CSR from the host {HOST_NAME}"
    assert await get_only_alert(site) == (title, ["sudo acme-manager-client"])
    await site.answer()
    assert await site.list_alerts() == []


async def test_alert_about_an_offline_host_covers_its_unanswered_request(site):
    await site.start_pending_edit()
    site.advance(days=8)
    title, _ = await get_only_alert(site)
    assert "stopped reporting" in title


async def test_revoked_token_leads_to_an_install_command_that_takes_over_the_certificate(site):
    response = await site.api.client.delete(f"/api/v1/token/{site.world.certificate.key_token}", headers=ADMIN)
    assert response.status_code < 300
    site.advance(hours=2)
    _, commands = await get_only_alert(site)
    assert commands == ["acme-manager host add --owner alice"]
    output = await site.cli(f"certificate show {SHOP}")
    assert "host add --owner alice" in output
    assert "host add alice/" not in output


@pytest.mark.parametrize(("option", "fix"), [("", "delete"), ("", "rebuild"), ("--keep-tokens", "rebuild")])
async def test_certificate_of_a_removed_host_is_reported_until_it_is_deleted_or_taken_over(site, option, fix):
    removed = site.world.certificate
    await site.cli(f"host remove {HOST_NAME} --yes {option}")
    command = "acme-manager host add --owner alice --issuer test"
    for duration in ({"hours": 2}, {"days": 85}, {"days": 10}):
        site.advance(**duration)
        assert await get_only_alert(site) == (f"No host can install {SHOP}", [command])
    assert "host add" in await site.cli(f"certificate renew {SHOP}", expect=1)
    assert site.world.certificate.serial == removed.serial
    assert await get_only_alert(site) == (f"No host can install {SHOP}", [command])
    if fix == "delete":
        await site.cli(f"certificate delete alice/test/{SHOP} --yes")
    else:
        await site.world.install("rebuilt")
        assert site.world.certificate.key_token != removed.key_token
    assert await site.list_alerts() == []


@pytest.mark.parametrize("command", [f"remove {HOST_NAME}", "prune"])
async def test_renewals_for_a_removed_host_with_a_kept_token_resume_with_its_next_report(site, command):
    first = site.world.certificate
    hosts = site.api.services.hosts
    (listed,) = hosts.reports.all_reports().values()
    site.advance(days=80)
    hosts.reports.mark_offline_hosts()
    await site.cli(f"host {command} --yes --keep-tokens")
    scheduler = site.api.services.renewal.scheduler
    async with scheduler.leadership_term():
        assert (await scheduler.run_once())["in progress"] == 0
        assert "Not renewable" in await site.cli(f"certificate show {SHOP}")
        await hosts.changes.accept_report("alice", listed.report, sender=first.key_token)
        site.advance(minutes=3)
        await scheduler.run_once()
        await wait_until(lambda: site.world.certificate.serial != first.serial)
    assert "Not renewable" not in await site.cli(f"certificate show {SHOP}")


async def test_new_certificate_of_a_removed_host_is_not_said_to_await_its_first_deployment(site):
    await site.cli(f"host remove {HOST_NAME} --yes")
    (listed,) = await site.get("certificates")
    assert "No known deployment" in str(listed)
    assert "yet" not in listed["message"]
    assert "1 certificate is new, and on no host" in (await (await administrator(site.api)).get("./")).text


async def test_removal_of_a_former_host_name_stops_no_renewal(site):
    first = site.world.certificate
    renamed = AgentHostReport(host="renamed", version="1", certificates=())
    await site.api.services.hosts.changes.accept_report("alice", renamed, sender=first.key_token)
    site.advance(minutes=1)
    await site.cli(f"host remove {HOST_NAME} --yes")
    await site.cli(f"certificate renew {SHOP}")
    assert site.world.certificate.serial != first.serial


async def test_refused_agent_gets_an_install_command_without_a_certificate(site):
    await site.api.harness.tokens.rotate_secret(site.world.certificate.key_token)
    for _ in range(2):
        site.advance(minutes=15)
        await site.host.run()
    (alert,) = (alert for alert in await site.get("alerts") if "refused repeatedly" in alert["title"])
    assert "acme-manager host add --domain NAMES" in [step.get("command") for step in alert["steps"]]
