"""Receivers learn of each further problem of a host that already has an alert."""

from __future__ import annotations

import hashlib
from datetime import timedelta
from itertools import permutations

import pytest

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.report_phrases import FAILED_RELOAD_ERROR, MISSING_CHAIN_WARNING
from acme_manager.domain.notifications.state import NotificationState, TrackedAlert
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.monitoring.notifications.history import SENT_NOTIFICATIONS
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.incident import publish_certificate
from tests.unit.server.services.monitoring.notifications.site import HEALTHY, open_site

REFUSED = ServedCertificateProbe(why="connection refused")
OUTAGES = {
    "refused": REFUSED,
    "expired": ServedCertificateProbe(serial="1", not_after=format_rfc3339(NOW - timedelta(days=1))),
    "shop": ServedCertificateProbe(why="nginx serves the certificate of app.test for shop.test: configure it"),
    "www": ServedCertificateProbe(why="nginx serves a self-signed certificate for www.shop.test: configure it"),
    "chain": ServedCertificateProbe(ok=True, why=f"nginx {MISSING_CHAIN_WARNING}"),
}
CHAIN_STEP = f"test/shop.test: nginx {MISSING_CHAIN_WARNING}"


async def install(site, domain, **fields):
    await site.set_level("alice", domain, HEALTHY)
    fingerprint = site.api.harness.state.certificates.get(f"alice/test/{domain}").fingerprint
    return InstalledCertificate(issuer="test", domain=domain, fingerprint=fingerprint, **fields)


async def report(site, *certificates, undone=(), host="web"):
    """Send a host's report, and return the owner's notifications after the grace period."""
    host_report = AgentHostReport(host=host, certificates=certificates, undone=undone)
    site.api.services.hosts.reports.accept_report("alice", host_report)
    await site.dispatch(minutes=70)
    return [message for receiver, message in site.sent if receiver == "alice"]


@pytest.mark.exhaustive
async def test_further_certificate_notifies_once_also_after_a_failover(monkeypatch):
    async with open_site(monkeypatch) as site:
        shop = await install(site, "shop.test", served=REFUSED)
        blog = await install(site, "blog.test", served=REFUSED)
        (first,) = await report(site, shop)
        await site.restart()
        (second,) = await report(site, shop, blog)
        assert "blog.test" in second.text
        assert second.id.startswith(f"{first.id}-")
        assert await report(site, shop) == []
        assert await report(site, shop, blog) == []


async def test_further_manual_step_notifies_but_a_restart_or_a_new_reason_does_not(monkeypatch):
    async with open_site(monkeypatch) as site:
        shop = await install(site, "shop.test")
        assert await report(site, shop, undone=("shop: failed at 10:00",))
        await site.restart()
        for time in ("11:00", "12:00"):
            assert await report(site, shop, undone=(f"shop: failed at {time}",)) == []
        (message,) = await report(site, shop, undone=("shop: failed at 13:00", "blog: wrong intermediate"))
        assert "wrong intermediate" in message.text


async def test_unverified_certificate_does_not_hide_an_outage(monkeypatch):
    async with open_site(monkeypatch) as site:
        expired = ServedCertificateProbe(serial="1", not_after=format_rfc3339(NOW - timedelta(days=1)))
        shop = await install(site, "shop.test", served=expired)
        blog = await install(site, "blog.test", unseen="no check is configured")
        (message,) = await report(site, shop, blog)
        assert message.title == "web serves an expired certificate for shop.test, and 1 more problem"
        assert message.severity is Severity.BAD
        assert len(await site.call("GET", "alerts?q=web", "alice")) >= 2


async def test_request_counts_the_groups_that_it_does_not_read_and_receivers_get_all(monkeypatch):
    monkeypatch.setattr(
        "acme_manager.server.services.monitoring.alerts.rules.host_alerts._MAX_GROUPS_PER_KIND_AND_REQUEST", 12
    )
    async with open_site(monkeypatch) as site:
        for number in range(15):
            host_report = AgentHostReport(host=f"web{number}", undone=(f"step {number} failed",))
            site.api.services.hosts.reports.accept_report("alice", host_report)
        titles = [alert["title"] for alert in await site.call("GET", "alerts", "alice")]
        assert len(titles) == 11
        assert "5 more alerts about hosts" in titles
        assert await site.call("GET", "alerts", "bob") == []
        await site.dispatch()
        assert len(dict(site.sent)["alice"].about) == 15


async def test_warning_that_becomes_an_outage_notifies_and_names_the_site(monkeypatch):
    old = ServedCertificateProbe(serial="1", not_after=format_rfc3339(NOW + timedelta(days=60)))
    wrong = ServedCertificateProbe(why="nginx serves the certificate of app.test for shop.test: configure it")
    async with open_site(monkeypatch) as site:
        (warning,) = await report(site, await install(site, "shop.test", served=old))
        await site.restart()
        (outage,) = await report(site, await install(site, "shop.test", served=wrong))
        assert (warning.severity, outage.severity) == (Severity.WARN, Severity.BAD)
        assert outage.text.startswith("An outage is in progress.\n\nClients of shop.test get the wrong certificate.")


async def test_agents_get_five_minutes_to_replace_an_expired_certificate(monkeypatch):
    expired = ServedCertificateProbe(ok=True, serial="1", not_after=format_rfc3339(NOW - timedelta(hours=1)))
    shop = InstalledCertificate(issuer="test", domain="shop.test", fingerprint="old", served=expired)
    old = ServedCertificateProbe(serial="2", not_after=format_rfc3339(NOW + timedelta(days=60)))
    async with open_site(monkeypatch) as site:
        blog = await install(site, "blog.test", served=old)
        publish_certificate(site, "alice", "shop.test", 90)
        for host, certificates in (("web1", (shop, blog)), ("web2", (shop,))):
            host_report = AgentHostReport(host=host, certificates=certificates)
            site.api.services.hosts.reports.accept_report("alice", host_report)
        assert [(alert["severity"], alert["title"]) for alert in await site.call("GET", "alerts?q=web", "alice")] == [
            ("critical", "Expired or revoked certificates are still in use for shop.test on web1, web2"),
            ("warning", "web1 serves an old certificate for blog.test"),
        ]
        await site.dispatch()
        assert {message.severity for _, message in site.sent} == {Severity.WARN}
        await site.dispatch(minutes=5)
        assert [message.severity for receiver, message in site.sent if receiver == "alice"] == [Severity.BAD] * 2


@pytest.mark.exhaustive
async def test_each_outage_is_notified_after_each_other_outage(monkeypatch):
    async with open_site(monkeypatch) as site:
        for names in permutations(OUTAGES, 2):
            for name in names:
                installed = await install(site, "shop.test", served=OUTAGES[name])
                messages = await report(site, installed)
                headlines = [message.text.splitlines()[0] for message in messages if not message.over]
                assert headlines == ["An outage is in progress."], names
            assert await report(site, installed) == []
            await report(site)


async def test_outage_of_another_site_on_another_host_is_notified(monkeypatch):
    async with open_site(monkeypatch) as site:
        for host, name, count in (("web1", "shop", 1), ("web2", "www", 1), ("web3", "www", 0)):
            assert len(await report(site, await install(site, "shop.test", served=OUTAGES[name]), host=host)) == count


async def test_missing_chain_is_one_critical_alert(monkeypatch):
    async with open_site(monkeypatch) as site:
        shop = await install(site, "shop.test", served=OUTAGES["chain"])
        (message,) = await report(site, shop, undone=(CHAIN_STEP,))
        (alert,) = await site.call("GET", "alerts?q=web", "alice")
        assert (alert["severity"], alert["title"]) == ("critical", message.title)
        assert await report(site, shop, undone=(CHAIN_STEP,)) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "key", "part", "undone"),
    [
        ("chain", "host alice/web undone", b"test/shop.test", (CHAIN_STEP,)),
        ("shop", "host alice/web", b"alice/test/shop.test", ()),
    ],
)
async def test_outage_that_format_28_has_recorded_is_not_repeated(name, key, part, undone, monkeypatch):
    at = NOW.timestamp()
    sent = TrackedAlert(id="1", title="", since=at, tried=at, delivered=at, parts=hashlib.sha256(part).hexdigest()[:6])
    async with open_site(monkeypatch) as site:
        history = site.api.harness.base.collections.open(SENT_NOTIFICATIONS)
        await history.edit("", lambda _: {"alice": NotificationState(problems={key: sent})})
        await site.restart()
        shop = await install(site, "shop.test", served=OUTAGES[name])
        for _ in range(2):
            assert await report(site, shop, undone=undone) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_earlier_alert", [False, True])
async def test_agents_get_five_minutes_to_replace_a_revoked_certificate(has_earlier_alert, monkeypatch):
    async with open_site(monkeypatch) as site:
        reports = site.api.services.hosts.reports
        publish_certificate(site, "alice", "shop.test", 90)
        if has_earlier_alert:
            blog = await install(site, "blog.test", served=OUTAGES["expired"])
            reports.accept_report("alice", AgentHostReport(host="web", certificates=(blog,)))
            assert await site.dispatch()
        monkeypatch.setattr(HostReportRegistry, "has_revoked_version", lambda *_: True)
        shop = InstalledCertificate(issuer="test", domain="shop.test", fingerprint="old")
        reports.accept_report("alice", AgentHostReport(host="web", certificates=(shop,)))
        await site.dispatch(minutes=1)
        assert site.sent == []
        await site.dispatch(minutes=5)
        assert dict(site.sent)["alice"].title == "web serves a revoked certificate for shop.test"


async def test_failed_reload_is_one_alert_and_one_notification(monkeypatch):
    step = "test/shop.test: services may still use an earlier version of the certificate, because 'nginx' exited"
    async with open_site(monkeypatch) as site:
        (message,) = await report(site, await install(site, "shop.test", served=OUTAGES["expired"]), undone=(step,))
        assert message.title.startswith("web serves an expired certificate for shop.test. Cause: ")
        assert "'nginx' exited" in message.text
        assert [alert["severity"] for alert in await site.call("GET", "alerts?q=web", "alice")] == ["critical"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_overdue", [False, True])
async def test_failed_reload_names_the_site_and_has_the_same_step_on_the_host(is_overdue, monkeypatch):
    fix = "nginx's configuration is invalid: run `sudo nginx -t`"
    fault = ServiceFault(code=ServiceFaultCode.OUTDATED, message="correct the error", has_fix=True)
    old = ServedCertificateProbe(serial="1", not_after=format_rfc3339(NOW + timedelta(days=60)), faults=(fault,))
    async with open_site(monkeypatch) as site:
        shop = await install(site, "shop.test", served=old if is_overdue else None)
        blog = await install(site, "blog.test")
        (message,) = await report(site, shop, blog, undone=(f"test/shop.test: {FAILED_RELOAD_ERROR}, because {fix}",))
        assert message.title == "The reload for shop.test on web has failed"
        (alert,) = await site.call("GET", "alerts?q=web", "alice")
        (host,) = await site.call("GET", "hosts", "alice")
        assert alert["remedy"] == host["remedy"] == f"{fix}."


async def test_stopped_service_explains_its_failed_reload(monkeypatch):
    fault = ServiceFault(code=ServiceFaultCode.OTHER, message="run `sudo systemctl start nginx`", has_fix=True)
    async with open_site(monkeypatch) as site:
        shop = await install(site, "shop.test", served=ServedCertificateProbe(why=fault.message, faults=(fault,)))
        await report(site, shop, undone=(f"test/shop.test: {FAILED_RELOAD_ERROR}",))
        (alert,) = await site.call("GET", "alerts?q=web", "alice")
        assert alert["remedy"] == f"{fault.message}."


async def test_missing_chain_is_not_repeated_as_a_manual_step(monkeypatch):
    async with open_site(monkeypatch) as site:
        (message,) = await report(site, await install(site, "shop.test", served=OUTAGES["chain"]), undone=(CHAIN_STEP,))
        assert "manual action" not in message.text
        (resolution,) = await report(site, await install(site, "shop.test"))
        assert resolution.title == f"Resolved: {message.title}"


async def test_silent_service_of_one_host_leaves_the_deployment_unverified_without_an_alert(monkeypatch):
    async with open_site(monkeypatch) as site:
        await report(site, await install(site, "shop.test", served=ServedCertificateProbe(ok=True)), host="web2")
        assert await report(site, await install(site, "shop.test", check="127.0.0.1:443")) == []
        (certificate,) = await site.call("GET", "certificates?q=shop.test", "alice")
        assert certificate["display_status"]["label"] == "Not verified"
