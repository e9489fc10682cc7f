"""The certificate of a site that was deleted together with its DNS names has one warning, and is not ordered."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
import trio.testing

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.renewal.tested_world import DAY, HOST, HOUR, NO_ROUTE, WORKS, WWW, open_world
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, enroll_host

pytestmark = pytest.mark.exhaustive

REMOVED_SHOP = attrs.evolve(SHOP, names=(DOMAIN, WWW), status=SiteStatus.REMOVED)


@pytest.fixture
async def world():
    async with open_world() as opened:
        await opened.wait(HOUR)
        yield opened


def report_removed_site(host):
    report = host.build_report([REMOVED_SHOP])
    report = attrs.evolve(report, certificates=(attrs.evolve(report.certificates[0], served=None),))
    host.api.services.hosts.reports.accept_report("alice", report, sender=host.token_id)


async def wait_without_site(world, duration):
    for step in (duration, HOUR):
        world.clock.at += step
        report_removed_site(world.host)
        await world.wait(timedelta())


async def list_alerts(world):
    alerts = await compute_notified_alerts(world.api.services.monitoring.alerts.collector, None)
    return [alert for alert in alerts.values() if DOMAIN in alert.title]


async def is_renewed_by_scheduler(world):
    serial = world.host.certificate.serial
    scheduler = world.api.services.renewal.scheduler
    async with scheduler.leadership_term():
        await scheduler.run_once()
        await trio.testing.wait_all_tasks_blocked()
        with trio.fail_after(30):
            while (await scheduler.run_once())["in progress"]:  # noqa: ASYNC110 the scheduler has no event for this
                await trio.sleep(0.01)
    return world.host.certificate.serial != serial


@pytest.mark.parametrize("has_dns_records", [False, True])
async def test_removed_site_keeps_one_warning_beyond_the_expiry(world, has_dns_records):
    world.answers[HOST] = NO_ROUTE
    if not has_dns_records:
        world.dns.records_of.clear()
    keys = set()
    for days in (1, 70, 15, 60):
        await wait_without_site(world, days * DAY)
        if days == 70:
            world.record_failed_validation(world.host.certificate)
        [alert] = await list_alerts(world)
        assert (alert.severity, alert.by, alert.runbook_key) == (Severity.WARN, None, "site removed")
        [step] = alert.steps
        assert step.command == SYNC_COMMAND
        assert "web1" in step.text
        assert not await is_renewed_by_scheduler(world)
        keys.add(alert.key)
    assert len(keys) == 1

    world.disconnect_host()
    assert {alert.severity for alert in await list_alerts(world)} == {Severity.WARN}


@pytest.mark.parametrize("change", ["site returns", "name returns", "other host is offline", "script downloads"])
async def test_orders_resume_if_the_certificate_may_be_used_or_can_be_renewed(world, change):
    if change == "other host is offline":
        (await enroll_host(world.api, world.clock, "web2")).report([SHOP])
    world.answers[HOST] = NO_ROUTE
    await wait_without_site(world, 100 * DAY)
    if change == "site returns":
        world.host.report([SHOP])
    elif change == "name returns":
        world.answers[HOST] = WORKS
        await world.wait(HOUR)
    elif change == "script downloads":
        fetches = world.api.services.activity.fetches
        fetches.record_fetch(world.host.certificate.id, by="token script", address="192.0.2.9", user_agent="curl/8")
        await fetches.flush()
    if change != "name returns":
        assert Severity.BAD in {alert.severity for alert in await list_alerts(world)}
    assert await is_renewed_by_scheduler(world)
