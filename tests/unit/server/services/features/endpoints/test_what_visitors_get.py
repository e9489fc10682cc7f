"""The certificate that visitors get decides the severity, and a site decides which alerts belong together."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.alerts.severity import Severity
from tests.unit.server.access.credential_model import bearer_headers
from tests.unit.server.services.features.endpoints.monitoring import SHOP, issue_chain
from tests.unit.server.services.features.endpoints.shop import (
    HTTPS,
    REFUSED,
    issue_other_chain,
    move_site,
    open_shop,
    skip_pauses,  # noqa: F401 a fixture
)
from tests.unit.server.web.browser import administrator

WWW = f"www.{SHOP}"


@pytest.mark.parametrize("has_host", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
async def test_expired_certificate_of_a_moved_site_is_a_warning(has_host):
    async with open_shop() as shop:
        await move_site(shop)
        for days in (85, 7):
            await shop.check(days=days)
            await shop.report(HTTPS)
            if not has_host:
                shop.services.hosts.reports.collection.remove("alice/web1")
            (certificate,) = await shop.monitor.send("GET", "certificates")
            assert (certificate["health"]["level"], certificate["health"]["outage_at"]) == ("at_risk", None)
            (alert,) = await shop.monitor.list_notified_alerts()
            assert (alert.severity, alert.by, alert.runbook_key) == (Severity.WARN, None, "served elsewhere")
            assert "probably unused" in alert.detail


@pytest.mark.exhaustive
async def test_offline_host_of_a_moved_site_is_no_outage_until_the_site_fails():
    async with open_shop() as shop:
        await move_site(shop)
        for days in (85, 7):
            await shop.check(days=days)
            (certificate,) = await shop.monitor.send("GET", "certificates")
            assert (certificate["health"]["level"], certificate["health"]["outage_at"]) == ("at_risk", None)
            alerts = await shop.monitor.list_notified_alerts()
            assert {alert.runbook_key for alert in alerts} == {"served elsewhere", "silent"}
            assert {(alert.severity, alert.by) for alert in alerts} == {(Severity.WARN, None)}
        shop.serve(REFUSED)
        await shop.check_repeatedly()
        (certificate,) = await shop.monitor.send("GET", "certificates")
        assert "host_not_updated" in {reason["code"] for reason in certificate["health"]["reasons"]}


@pytest.mark.exhaustive
async def test_one_failed_check_of_a_moved_site_predicts_no_outage():
    async with open_shop() as shop:
        await move_site(shop)
        shop.services.hosts.reports.collection.remove("alice/web1")
        await shop.check(days=92)
        shop.serve(REFUSED)
        await shop.check(hours=1)
        assert await shop.get_level() == "at_risk"
        await shop.check_repeatedly()
        assert await shop.get_level() == "outage"


@pytest.mark.exhaustive
@pytest.mark.parametrize("san", [WWW, f"*.{SHOP}"])
async def test_name_without_a_check_keeps_the_outage(san):
    async with open_shop() as shop:
        await move_site(shop, san)
        await shop.check(days=92)
        assert await shop.get_level() == "outage"


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_manual", [False, True])
async def test_second_certificate_is_shown_and_its_expiry_is_announced(is_manual):
    async with open_shop() as shop:
        if is_manual:
            await shop.monitor.add(allow_untrusted=True)
        await shop.report(HTTPS)
        shop.monitor.network.servers["127.0.0.2"] = issue_other_chain(shop, 40)
        await shop.check()
        assert (await shop.list_rows())[HTTPS]["reason"] == "Also serves another certificate"
        page = await (await administrator(shop.monitor.api)).get("certificate?owner=alice&name=shop")
        assert "a certificate that this server does not renew, at 127.0.0.2" in page.text
        assert await shop.list_alerts() == []
        await shop.check(days=33)
        await shop.report(HTTPS)
        (alert,) = await shop.monitor.list_notified_alerts()
        assert alert.key == "endpoint_expiring alice"
        assert "127.0.0.2" in alert.detail
        assert alert.by is not None


@pytest.mark.exhaustive
async def test_site_of_an_offline_host_joins_the_hosts_alert():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(REFUSED)
        await shop.check(days=8)
        await shop.check_repeatedly()
        (alert,) = await shop.monitor.list_notified_alerts()
        assert alert.runbook_key == "silent"
        shop.serve(issue_chain("other.example.test"))
        await shop.check(hours=1)
        assert "endpoint_rejected" in await shop.list_alerts(), "another machine answers"


@pytest.mark.exhaustive
async def test_similar_fault_of_a_host_without_the_site_is_another_alert():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        await shop.report(host="web2", served={"ok": False, "why": "stopped"})
        shop.serve(REFUSED)
        await shop.check_repeatedly()
        assert sorted(await shop.list_alerts()) == ["endpoint_unreachable", "host"]
        assert HTTPS in await shop.list_rows()


@pytest.mark.exhaustive
async def test_site_with_two_hosts_joins_the_host_that_is_behind():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.report(HTTPS, host="web2")
        await shop.check()
        (old,) = shop.monitor.api.harness.state.certificates.records()
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        await shop.check(days=2)
        await shop.report(HTTPS)
        served = {"ok": True, "serial": old.serial}
        await shop.report(HTTPS, host="web2", fingerprint=old.fingerprint, serial=old.serial, served=served)
        assert (await shop.check_repeatedly())[HTTPS]["health"]["reasons"]
        assert await shop.list_alerts() == ["host"]


@pytest.mark.exhaustive
async def test_certificate_that_a_restore_has_lost_is_a_predicted_outage():
    async with open_shop() as shop:
        command = await shop.monitor.send("POST", "enrollments?owner=alice", {"name": "shop"}, status=201)
        body = {"code": command["enrollment_token"], "host": "web1"}
        shop.token = bearer_headers((await shop.monitor.send("POST", "invitation/host", body, headers={}))["token"])
        expiry = (shop.services.clock.now() + timedelta(days=50)).replace(microsecond=0)
        served = {"ok": True, "serial": "abc", "not_after": expiry.isoformat()}
        lost = {"name": "", "issuer": "test", "domain": WWW, "fingerprint": "lost", "serial": "abc", "served": served}
        await shop.report(f"{WWW}:443", **lost)
        (alert,) = await shop.monitor.list_notified_alerts()
        assert alert.by == expiry
        assert f"`acme-manager host add --domain {WWW}`" in alert.detail
        await shop.services.access.restore_reviews.record_rollback([], [])
        assert "'Restore'" not in str(await shop.monitor.send("GET", "alerts"))
        await shop.report(HTTPS)
        assert await shop.list_alerts() == []
