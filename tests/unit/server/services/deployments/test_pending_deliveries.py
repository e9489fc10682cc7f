"""A pending delivery raises no alert until its deadline, and raises an alert afterwards without another report."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.hosts.reports.record import decode_host_report, encode_host_report
from tests.unit.server.services.deployments.site import Host, Site, open_site

pytestmark = pytest.mark.exhaustive


async def report_pending(site: Site, *, hours: int = 5, expiry_hours: int = 500, is_first: bool = False) -> None:
    await site.create()
    now = site.services.clock.now()
    served = {"why": "gateway:443 serves a different certificate"}
    if not is_first:
        served |= {"serial": site.certificate.serial, "not_after": format_rfc3339(now + timedelta(hours=expiry_hours))}
        await site.renew()
    current = {"name": site.name, "serial": site.certificate.serial, "fingerprint": site.certificate.fingerprint}
    pending = {**current, "served": served, "pending_until": format_rfc3339(now + timedelta(hours=hours))}
    await Host(site).report(1, [pending])
    await Host(site).report(2, [{**current, "served": {"ok": True}}])


@pytest.mark.parametrize("situation", [{}, {"is_first": True}, {"hours": 48, "expiry_hours": 5}], ids=str)
async def test_alert_waits_for_the_deadline(situation) -> None:
    async with open_site() as site:
        await report_pending(site, **situation)
        site.wait(hours=4)
        assert await site.notify() == []
        assert sorted((await site.list_places()).values()) == ["Deployed", "Deploying"]
        assert "should be applied there later" in str(await site.read_details())
        reports = site.services.hosts.reports
        assert reports.has_unconfirmed_deployment(site.certificate)
        assert reports.get_deployment_totals(site.certificate).counts.not_served == 0
        for host in reports.all_reports().values():
            assert decode_host_report(host.key, encode_host_report(host)).report == host.report
        site.wait(hours=1)
        assert "host-1" in str(await site.notify())
        assert "Deploying" not in (await site.list_places()).values()


@pytest.mark.parametrize("reason", ["revoked", "wrong clock"])
async def test_alert_does_not_wait(reason) -> None:
    async with open_site() as site:
        await report_pending(site, hours=400 if reason == "wrong clock" else 5)
        if reason == "revoked":
            assert await site.notify() == []
            await Host(site).revoke()
        assert "host-1" in str(await site.notify())
