"""A host with automatic sync: its page, its alerts and its audit entries."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.domain.hosts.automatic_sync import (
    AUTOMATIC_SYNC_COMMAND,
    AutomaticChange,
    AutomaticSyncReport,
    PendingName,
    PendingNameState,
    PendingReload,
)
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import ServedCertificateProbe
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, build_new_site, open_site_host

WWW = "www.shop.example.com"
BLOG = "blog.example.com"
GROWN_SHOP = attrs.evolve(
    SHOP, names=(DOMAIN, WWW), status=SiteStatus.NAMES_CHANGED, added_names=(WWW,), uncovered_names=(WWW,)
)
IDLE = AutomaticSyncReport()


@pytest.fixture
async def host():
    async with open_site_host() as opened:
        opened.clock.at += timedelta(hours=2)
        yield opened


async def read(host, path):
    return await (await host.api.client.get(f"/api/v1/{path}", headers=ADMIN)).get_json()


async def list_alerts(host):
    return [
        alert for alert in await read(host, "alerts") if "example.com" in alert["title"] or "web1" in alert["title"]
    ]


def list_commands(steps):
    return [step["command"] for step in steps if step.get("command")]


def now(host):
    return format_rfc3339(host.clock.at)


def build_status(host, state, *names, **fields):
    pending = tuple(PendingName(name=name, state=state, since=now(host), **fields) for name in names)
    return AutomaticSyncReport(names=pending)


async def test_name_that_is_being_added_raises_an_alert_only_after_half_an_hour(host):
    host.report([GROWN_SHOP], automatic_sync=IDLE)
    host.clock.at += timedelta(minutes=29)
    host.report([GROWN_SHOP, build_new_site(BLOG)], automatic_sync=IDLE)
    assert await list_alerts(host) == []
    assert not (await read(host, "status"))["outage"]
    shown = await read(host, "hosts/alice/web1")
    assert shown["status"] == "ok"
    assert {(site["display_status"]["label"], site["sync_action"]) for site in shown["sites"]} == {("Being added", "")}
    assert shown["sync_hint"].startswith("After you remove")

    host.clock.at += timedelta(minutes=2)  # without another report
    (alert,) = await list_alerts(host)
    assert alert["title"] == f"Automatic sync does not add {WWW} on web1"

    host.report([SHOP, build_new_site(BLOG)], automatic_sync=IDLE)
    assert await list_alerts(host) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("state", [PendingNameState.WAITS_FOR_DNS, PendingNameState.OTHER_CLIENT])
async def test_name_that_waits_is_only_a_status(host, state):
    host.report([GROWN_SHOP, build_new_site(BLOG)], automatic_sync=build_status(host, state, WWW, BLOG))
    host.clock.at += timedelta(hours=5)
    assert await list_alerts(host) == []
    shown = await read(host, "hosts/alice/web1")
    assert [(name["name"], name["state"]) for name in shown["automatic_sync"]["names"]] == [(BLOG, state), (WWW, state)]
    advice = f"To replace the certificate, run `{SYNC_COMMAND} {BLOG}`." if state == "other_client" else ""
    assert shown["sites"][1]["sync_advice"] == advice


async def test_hostname_mismatch_returns_without_automatic_sync_and_stays_for_a_left_out_site(host):
    for site, status in ((GROWN_SHOP, None), (attrs.evolve(GROWN_SHOP, status=SiteStatus.LEFT_OUT), IDLE)):
        host.report([site], automatic_sync=status)
        (alert,) = await list_alerts(host)
        assert alert["title"] == f"Hostname mismatch for {WWW} on web1"


async def test_removals_still_need_a_person(host):
    site = attrs.evolve(GROWN_SHOP, dropped_names=(BLOG,))
    host.report([site], automatic_sync=AutomaticSyncReport(files_only=True))
    shown = await read(host, "hosts/alice/web1")
    assert shown["sites"][0]["sync_action"] == f"Drop {BLOG}"
    assert shown["sync_command"] == f"{SYNC_COMMAND} --files-only"


async def test_wait_for_a_reload_raises_one_alert_after_an_hour(host):
    status = AutomaticSyncReport(pending_reloads=(PendingReload(web_server="nginx", since=now(host)),))
    host.report([GROWN_SHOP], automatic_sync=status)
    host.clock.at += timedelta(minutes=59)
    assert await list_alerts(host) == []
    assert (await read(host, "hosts/alice/web1"))["sites"][0]["display_status"]["label"] == "Waits for a reload"
    host.clock.at += timedelta(minutes=2)
    (alert,) = await list_alerts(host)
    assert alert["title"] == "Automatic sync on web1 waits for a reload"
    assert "nginx" in alert["detail"]

    host.report([GROWN_SHOP], automatic_sync=IDLE)  # the wait does not count as time for adding the name
    assert await list_alerts(host) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("site", "name", "severity"), [(GROWN_SHOP, WWW, "critical"), (build_new_site(BLOG), BLOG, "warning")]
)
async def test_failure_raises_one_alert_with_its_cause(host, site, name, severity):
    host.report([site], automatic_sync=build_status(host, "failed", name, detail="CAA forbids `rm -rf`"))
    host.clock.at += timedelta(hours=1)
    (alert,) = await list_alerts(host)
    assert (alert["title"], alert["severity"]) == (f"Automatic sync has failed for {name} on web1", severity)
    assert "CAA forbids 'rm -rf'" in alert["detail"]
    assert list_commands(alert["steps"]) == []


async def test_outdated_https_block_raises_one_warning_with_its_step(host):
    detail = "Repeat the edit of line 7 in shop-https.conf."
    host.report([SHOP], automatic_sync=build_status(host, "outdated_copy", DOMAIN, WWW, detail=detail))
    (alert,) = await list_alerts(host)
    assert (alert["title"], alert["severity"]) == (f"HTTPS block outdated for {DOMAIN}, {WWW} on web1", "warning")
    assert detail in alert["detail"]
    assert (await read(host, "hosts/alice/web1"))["display_status"]["label"] == "HTTPS block outdated"


async def test_error_raises_one_alert_also_beside_a_pending_reload_and_a_broken_web_server(host):
    reloads = (PendingReload(web_server="nginx", since=now(host)),)
    status = AutomaticSyncReport(error="The web server rejects line 3", error_since=now(host), pending_reloads=reloads)
    host.report([GROWN_SHOP], automatic_sync=status)
    host.clock.at += timedelta(hours=2)
    (alert,) = await list_alerts(host)
    assert alert["title"] == "Automatic sync on web1 can't run"
    assert "The web server rejects line 3" in alert["detail"]

    step = ManualStep(code=ManualStepCode.WEB_SERVER_BROKEN, message="The web server would not start")
    report = attrs.evolve(host.build_report([GROWN_SHOP], None, status), undone=(step.message,), manual_steps=(step,))
    host.api.services.hosts.reports.accept_report("alice", report, sender=host.token_id)
    (alert,) = await list_alerts(host)
    assert step.message in alert["detail"]


async def test_revert_replaces_the_alert_about_the_wrong_certificate_of_that_site_only(host):
    def report_wrong_certificate(name, status):
        fault = ServiceFault(code=ServiceFaultCode.WRONG_CERTIFICATE, sites=(name,))
        site = attrs.evolve(SHOP, status=SiteStatus.OTHER_FILES)
        host.report([site], ServedCertificateProbe(why="it fails", faults=(fault,)), status)

    report_wrong_certificate(DOMAIN, IDLE)
    (alert,) = await list_alerts(host)
    assert list_commands(alert["steps"]) == ["acme-manager host show web1"]

    reverted = build_status(host, "reverted", DOMAIN)
    report_wrong_certificate(DOMAIN, reverted)
    (alert,) = await list_alerts(host)
    assert (alert["title"], alert["severity"]) == (
        f"Something keeps reverting the TLS settings of {DOMAIN} on web1",
        "critical",
    )
    commands = [f"{AUTOMATIC_SYNC_COMMAND} --files-only"]
    assert list_commands(alert["steps"]) == list_commands((await read(host, "hosts/alice/web1"))["steps"]) == commands

    report_wrong_certificate(DOMAIN, AutomaticSyncReport(files_only=True))
    (alert,) = await list_alerts(host)
    assert list_commands(alert["steps"]) == [f"{SYNC_COMMAND} --files-only"]

    report_wrong_certificate(BLOG, reverted)
    assert len(await list_alerts(host)) == 2


async def test_viewer_of_one_certificate_sees_no_name_of_another_site(host):
    status = attrs.evolve(
        build_status(host, "failed", BLOG),
        changes=(AutomaticChange(id="1", at=now(host), kind="order", names=(BLOG,)),),
    )
    host.report([SHOP, build_new_site(BLOG)], automatic_sync=status)
    response = await host.api.client.get("/api/v1/hosts/alice/web1", headers={"Authorization": f"Bearer {host.bearer}"})
    shown = await response.get_json()
    assert shown["automatic_sync"] is not None
    assert BLOG not in str(shown)


@pytest.mark.exhaustive
async def test_page_and_cli_show_the_waits_and_the_changes(host):
    status = attrs.evolve(
        build_status(host, "waits_for_dns", BLOG, detail="points to 192.0.2.7"),
        pending_reloads=(PendingReload(web_server="nginx", since=now(host)),),
        changes=(AutomaticChange(id="1", at=now(host), kind="redirect", names=(DOMAIN,)),),
    )
    browser = await administrator(host.api)
    host.report([SHOP, build_new_site(BLOG)], automatic_sync=status)
    page = await browser.get("host?owner=alice&host=web1")
    for text in (page.id("automatic-sync").text, await host.run_cli("host show web1")):
        for expected in (
            "waits for a reload of nginx",
            "Waits for DNS",
            "points to 192.0.2.7",
            "Redirect to HTTPS added",
        ):
            assert expected in text
        assert "Get a certificate" not in text
        assert AUTOMATIC_SYNC_COMMAND not in text

    report = attrs.evolve(host.build_report([SHOP]), holds_keys=True)
    host.api.services.hosts.reports.accept_report("alice", report, sender=host.token_id)
    assert AUTOMATIC_SYNC_COMMAND in (await browser.get("host?owner=alice&host=web1")).id("sites").text
    assert AUTOMATIC_SYNC_COMMAND in await host.run_cli("host show web1")


@pytest.mark.exhaustive
async def test_install_command_shows_the_flag_and_grants_the_permission(host):
    async with audited(host.api):
        for option in ("", "--unattended"):
            output = await host.run_cli(f"host add --owner alice --issuer test --automatic-sync {option}")
            assert "sh -s -- --automatic-sync" in output
        enrollments = [entry for entry in await entries(host.api) if entry["action"] == "host.invite"]
    assert ["sync issuer: test" in entry["detail"] for entry in enrollments] == [True, True]
    assert "implies --allow-sync" in await host.run_cli("host add --automatic-sync --no-allow-sync")
    assert "only to a host that proposes" in await host.run_cli(f"host add {DOMAIN} --automatic-sync")

    browser = await administrator(host.api)
    form = (await browser.get("host-add")).form("host-migrate")
    page = await browser.submit(form, issuer="test", allow_sync=(), automatic_sync="on")
    assert "sh -s -- --automatic-sync" in page.text
    assert page.id("sync-note")
