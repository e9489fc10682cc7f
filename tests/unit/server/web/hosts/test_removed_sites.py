"""What a host keeps for a site that it no longer has is no outage, whatever becomes of the host."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, open_site_host

pytestmark = pytest.mark.exhaustive

REMOVED_SHOP = attrs.evolve(SHOP, status=SiteStatus.REMOVED)


@pytest.fixture
async def host():
    async with open_site_host() as opened:
        yield opened


async def read(host, path):
    return await (await host.api.client.get(f"/api/v1/{path}", headers=ADMIN)).get_json()


async def list_host_alerts(host):
    return [alert for alert in await read(host, "alerts") if "web1" in alert["title"]]


def report_unserved(host, site, **fields):
    report = host.build_report([site])
    installed = attrs.evolve(report.certificates[0], served=None, **fields)
    report = attrs.evolve(report, certificates=(installed,))
    host.api.services.hosts.reports.accept_report("alice", report, sender=host.token_id)


@pytest.mark.parametrize(("site", "is_outage"), [(REMOVED_SHOP, False), (SHOP, True)])
async def test_expired_version_on_a_host_is_an_outage_only_with_a_site(host, site, is_outage):
    host.clock.at += timedelta(days=2)
    report_unserved(host, site, fingerprint="old", serial="abc", not_after=format_rfc3339(host.clock.at))
    for days_without_report in (0, 8):
        host.clock.at += timedelta(days=days_without_report, minutes=1)
        alerts = await list_host_alerts(host)
        assert ("critical" in {alert["severity"] for alert in alerts}) is is_outage
        assert any("get errors" in alert["detail"] for alert in alerts) is is_outage
        assert bool((await read(host, "status"))["outage"]) is is_outage
        (certificate,) = await read(host, "certificates")
        assert (certificate["health"]["level"] == "outage") is is_outage
        (deployment,) = (await read(host, "hosts/alice/web1"))["deployments"]
        assert (deployment["severity"] == "critical") is is_outage
    counts = host.api.services.hosts.reports.count_outdated_hosts(host.certificate)
    assert is_outage or not counts.outdated


async def test_certificate_of_a_removed_site_expires_on_an_offline_host_without_an_outage(host):
    report_unserved(host, REMOVED_SHOP)
    host.clock.at += timedelta(days=400)
    (certificate,) = await read(host, "certificates")
    assert certificate["health"]["outage_at"] is None
    assert {alert["severity"] for alert in await read(host, "alerts") if DOMAIN in str(alert)} == {"warning"}


async def test_alert_names_a_certificate_without_a_known_site_by_its_domain(host):
    await host.api.harness.certificates.request(ALICE, certificate_params(domain="blog.example.com", name="second"))
    fingerprint = host.api.harness.state.certificates.get("alice/second").fingerprint
    installed = InstalledCertificate(name="second", domain="blog.example.com", fingerprint=fingerprint)
    host.api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1", certificates=(installed,)))
    host.clock.at += timedelta(days=8)
    (alert,) = await list_host_alerts(host)
    assert "Clients of blog.example.com get errors" in alert["detail"]


async def test_offline_host_does_not_endanger_a_name_that_its_certificate_lacks(host):
    waiting_name = f"order.{DOMAIN}"
    report_unserved(host, attrs.evolve(SHOP, names=(DOMAIN, waiting_name), added_names=(waiting_name,)))
    host.clock.at += timedelta(days=8)
    (alert,) = await list_host_alerts(host)
    assert f"Clients of {DOMAIN} get errors" in alert["detail"]
