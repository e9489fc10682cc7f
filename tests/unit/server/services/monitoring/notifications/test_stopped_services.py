"""A fault that can't be observed is not announced as resolved."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.hosts.automatic_sync import AutomaticSyncReport, PendingName, PendingNameState
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.services.monitoring.notifications.site import HEALTHY, open_site

pytestmark = pytest.mark.exhaustive

SITE = ReportedSite(web_server="nginx", names=("shop.test",), status=SiteStatus.CURRENT, certificate="test/shop.test")
SERVED = ServedCertificateProbe(ok=True)
CLOSED = ServedCertificateProbe(why="start nginx", faults=(ServiceFault(code=ServiceFaultCode.OTHER),))
FAULTS = {
    "Hostname mismatch": (SERVED, (attrs.evolve(SITE, uncovered_names=("m.shop.test",)),)),
    "Incomplete certificate chain": (
        attrs.evolve(SERVED, faults=(ServiceFault(code=ServiceFaultCode.MISSING_CHAIN),)),
        (SITE,),
    ),
}


def report(site, served, sites, automatic_sync=None):
    fingerprint = site.api.harness.state.certificates.get("alice/test/shop.test").fingerprint
    installed = InstalledCertificate(
        issuer="test", domain="shop.test", fingerprint=fingerprint, check="127.0.0.1:443", served=served
    )
    host_report = AgentHostReport(host="web", certificates=(installed,), sites=sites, automatic_sync=automatic_sync)
    site.api.services.hosts.reports.accept_report("alice", host_report)


async def list_titles(site, *, resolved, minutes=70):
    """Return the titles of the owner's notifications. A resolution is sent one run after the alert has ended."""
    titles = []
    for _ in range(2):
        await site.dispatch(minutes)
        titles += [message.title for name, message in site.sent if name == "alice" and bool(message.over) == resolved]
    return " ".join(titles)


@pytest.mark.parametrize("title", FAULTS)
async def test_fault_is_resolved_only_once_the_running_service_shows_the_fix(title, monkeypatch):
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "shop.test", HEALTHY)
        report(site, *FAULTS[title])
        assert title in await list_titles(site, resolved=False)

        for served in (None, CLOSED):  # what the agent reports during a restart's grace period, and afterwards
            report(site, served, None)
            assert title not in await list_titles(site, resolved=True)
            assert (await site.call("GET", "hosts/alice/web"))["sites"]
        assert title not in await list_titles(site, resolved=True, minutes=8 * 24 * 60)  # the host is offline

        report(site, SERVED, (SITE,))
        assert title in await list_titles(site, resolved=True)


@pytest.mark.parametrize(
    ("state", "title"), [(PendingNameState.REVERTED, "keeps reverting"), (PendingNameState.FAILED, "has failed for")]
)
async def test_fault_of_automatic_sync_is_resolved_only_by_a_run(state, title, monkeypatch):
    async with open_site(monkeypatch) as site:
        await site.set_level("alice", "shop.test", HEALTHY)
        since = format_rfc3339(site.api.services.clock.now())
        faulty = AutomaticSyncReport(names=(PendingName(name="blog.test", state=state, since=since),))
        report(site, SERVED, (SITE,), faulty)
        assert title in await list_titles(site, resolved=False)
        assert title not in await list_titles(site, resolved=True, minutes=8 * 24 * 60)  # the host is offline

        report(site, SERVED, (SITE,), AutomaticSyncReport(error="the state file is damaged", error_since=since))
        assert title not in await list_titles(site, resolved=True)

        report(site, SERVED, (SITE,), AutomaticSyncReport())
        assert title in await list_titles(site, resolved=True)


async def test_deleted_certificate_in_use_is_not_resolved_by_an_offline_host(monkeypatch):
    async with open_site(monkeypatch) as site:
        deleted = InstalledCertificate(name="old", served=attrs.evolve(SERVED, serial="abc"))
        reports = site.api.services.hosts.reports
        reports.accept_report("alice", AgentHostReport(host="web", certificates=(deleted,)))
        assert "no longer has" in await list_titles(site, resolved=False)
        assert "no longer has" not in await list_titles(site, resolved=True, minutes=8 * 24 * 60)
        reports.accept_report("alice", AgentHostReport(host="web"))
        assert "no longer has" in await list_titles(site, resolved=True)
