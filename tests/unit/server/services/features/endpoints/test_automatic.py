"""The server monitors the names that agents have verified. The network is simulated, so no test opens a connection."""

from __future__ import annotations

import re
import socket
from datetime import timedelta
from ipaddress import ip_address
from unittest import mock

import pytest
from msgspec.structs import force_setattr
from structlog.testing import capture_logs

from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts
from tests.unit.admin_cli.declarative.site import Site
from tests.unit.server.access.credential_model import bearer_headers
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.features.endpoints.monitoring import (
    SHOP,
    SimulatedNetwork,
    issue_chain,
    open_monitor,
)
from tests.unit.server.services.features.endpoints.shop import (
    COMMON,
    HTTPS,
    LAN_ADDRESS,
    REFUSED,
    REQUEST,
    Shop,
    issue_other_chain,
    open_shop,
    skip_pauses,  # noqa: F401 a fixture
)
from tests.unit.server.web.access.helpers import configure_common
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def test_moved_site_is_notified_a_day_after_the_renewal():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        assert (await shop.check())[HTTPS]["error"] == ""
        assert list(await shop.list_rows()) == ["web1"]
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        await shop.report(HTTPS)
        await shop.check(hours=23)
        assert await shop.get_level() == "healthy"
        await shop.check(hours=2)
        await shop.report(HTTPS)
        assert await shop.list_alerts() == ["endpoint_outdated"]
        assert await shop.get_level() == "at_risk"
        assert list(await shop.list_rows()) == [HTTPS, "web1"]
        (alert,) = await shop.monitor.list_notified_alerts()
        assert "the machine at 127.0.0.1." in alert.detail
        assert alert.steps[0].command == "acme-manager host add alice/shop"


async def test_each_machine_without_an_agent_has_its_own_step_in_one_notification(monkeypatch):
    addresses = {SHOP: "127.0.0.1", f"www.{SHOP}": "127.0.0.2"}

    async def resolve(_network, name):
        return {ip_address(addresses[name])}

    monkeypatch.setattr(SimulatedNetwork, "resolve", resolve)
    async with open_shop() as shop:
        network = shop.monitor.network
        network.servers["127.0.0.2"] = network.servers["127.0.0.1"]
        sites = [f"{name}:443" for name in addresses]
        await shop.report(*sites)
        await shop.check()
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        await shop.report(*sites)
        await shop.check(hours=25)
        await shop.report(*sites)
        (notified,) = await shop.monitor.list_notified_alerts()
        assert notified.key == "endpoint_outdated alice"
        assert sorted(re.findall(r"the machine at ([\d.]+)\.", notified.detail)) == list(addresses.values())
        alerts = [alert for alert in await shop.monitor.send("GET", "alerts") if SHOP in alert["title"]]
        assert len({alert["id"] for alert in alerts}) == 2


@pytest.mark.parametrize("is_address_of_host", [True, False])
async def test_unknown_expired_certificate_needs_an_install_command_only_on_the_enrolled_host(is_address_of_host):
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(issue_other_chain(shop, days=-0.5))
        await shop.check_repeatedly()
        await shop.report(HTTPS)
        addresses = ["127.0.0.1" if is_address_of_host else "127.0.0.2"]
        with mock.patch.object(HostNameLookup, "_iter_source_addresses", return_value=addresses):
            (alert,) = await shop.monitor.list_notified_alerts()
        assert alert.key == "endpoint_expiring alice"
        assert alert.steps[0].command == ("acme-manager host add alice/shop" if is_address_of_host else "")


async def test_site_that_has_moved_to_an_enrolled_host_needs_no_install_command():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        await shop.check(hours=25)
        await shop.report(HTTPS)
        shop.services.hosts.reports.accept_report("alice", AgentHostReport(host="web2"))

        def list_addresses(_lookup, host):
            return ["127.0.0.1"] if host.report.host == "web2" else []

        with mock.patch.object(HostNameLookup, "_iter_source_addresses", list_addresses):
            (alert,) = await shop.monitor.list_notified_alerts()
        assert "an enrolled host: web2." in alert.detail
        assert [step.command for step in alert.steps if step.command] == [SYNC_COMMAND]


async def test_old_version_on_an_offline_host_needs_no_install_command():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        await shop.report(HTTPS, served={"ok": False, "why": "nginx has stopped"})
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        await shop.check(days=2)
        await shop.check(days=6)
        assert await shop.list_alerts() == ["host"]


@pytest.mark.parametrize("has_host", [True, False])
async def test_closed_port_needs_an_install_command_only_if_no_host_has_the_certificate(has_host):
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(REFUSED)
        await shop.check_repeatedly()
        await shop.report(HTTPS)
        if not has_host:
            shop.services.hosts.reports.collection.remove("alice/web1")
        (alert,) = await shop.monitor.list_notified_alerts()
        assert alert.key == "endpoint_unreachable alice"
        assert alert.steps[0].command == ("" if has_host else "acme-manager host add alice/shop")


async def test_install_command_for_a_host_key_names_no_certificate():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(REFUSED)
        await shop.check_repeatedly()
        shop.services.hosts.reports.collection.remove("alice/web1")
        (certificate,) = shop.monitor.api.harness.state.certificates.records()
        force_setattr(certificate, "key_token", "token of web1")
        alerts = {alert.key: alert for alert in await shop.monitor.list_notified_alerts()}
        assert alerts["endpoint_unreachable alice"].steps[0].command == "acme-manager host add --owner alice"


async def test_destination_keeps_its_time_to_apply_a_version():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        serial = (await shop.check())[HTTPS]["addresses"][0]["certificate"]["serial"]
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        deadline = shop.services.clock.now() + timedelta(days=4)
        await shop.report(served={"ok": False, "serial": serial}, pending_until=deadline.isoformat())
        assert (await shop.check(days=3))[HTTPS]["health"]["level"] == "healthy"
        assert (await shop.check(days=2))[HTTPS]["health"]["level"] == "at_risk"


async def test_checks_outlast_the_host_and_a_restart():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.services.hosts.reports.collection.remove("alice/web1")
        assert list(await shop.check()) == list(await shop.list_rows()) == [HTTPS]
        await shop.monitor.api.harness.base.collections.flush()
    async with open_monitor(common=COMMON, storage=shop.monitor.api.harness.storage) as monitor:
        restarted = Shop(monitor, {})
        restarted.serve(issue_chain("other.example.test"))
        await restarted.check(hours=1)
        assert await restarted.list_alerts() == ["endpoint_rejected"]
        assert await restarted.get_level() == "outage"
        (alert,) = await monitor.list_notified_alerts("alice")
        assert alert.runbook_key == "endpoint_rejected"


async def test_nothing_counts_before_a_valid_handshake_and_a_cdn_is_valid():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        for answer in (REFUSED, issue_chain("parked.example.test")):
            shop.serve(answer)
            endpoint = (await shop.check_repeatedly())[HTTPS]
            assert endpoint["display_status"]["label"] == "Checked only on the host"
            assert endpoint["error"]
            assert (await shop.list_rows())["web1"]["reason"] == "Checked only on the host"
            assert (await shop.list_alerts(), await shop.get_level()) == ([], "healthy")
        now = shop.services.clock.now()
        short_lived = issue_chain(start=now - timedelta(days=4), end=now + timedelta(days=2))
        shop.monitor.network.servers = {"127.0.0.1": short_lived, "::1": REFUSED}
        assert not (await shop.check_repeatedly())[HTTPS]["checked_only_on_host"]
        assert (await shop.list_alerts(), await shop.get_level()) == ([], "healthy")
        assert not await shop.monitor.send("GET", "discovery")
        shop.serve(REFUSED)
        await shop.check_repeatedly()
        assert await shop.list_alerts() == ["endpoint_unreachable"]


async def test_site_that_expired_before_its_first_check_is_an_outage():
    async with open_shop() as shop:
        shop.services.clock.at += timedelta(days=80)
        await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
        shop.services.clock.at += timedelta(days=12)
        await shop.report(HTTPS)
        assert not (await shop.check())[HTTPS]["checked_only_on_host"]
        assert await shop.list_alerts() == ["endpoint_outdated"]
        assert await shop.get_level() == "outage"


async def test_managed_certificate_of_another_site_is_no_valid_handshake():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        request = REQUEST | {"name": "proxy", "domain": "proxy.example.test", "san": ""}
        issued = await shop.monitor.send("POST", "certificate", request, headers=shop.token, status=201)
        shop.serve(issued["cert"] + issued["ca_issuer"])
        assert (await shop.check_repeatedly())[HTTPS]["checked_only_on_host"]
        assert await shop.list_alerts() == []


@pytest.mark.parametrize("fault", ["wrong certificate", "stopped", "old version"])
async def test_fault_that_the_host_reports_is_one_alert_and_one_row(fault):
    async with open_shop() as shop:
        await shop.report(HTTPS)
        serial = (await shop.check())[HTTPS]["addresses"][0]["certificate"]["serial"]
        served = {"ok": False, "why": fault}
        if fault == "wrong certificate":
            shop.serve(issue_chain("other.example.test"))
            served["faults"] = [{"code": "wrong_certificate", "sites": [SHOP], "ports": [443]}]
        elif fault == "stopped":
            shop.serve(REFUSED)
        else:
            await shop.monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=shop.token)
            served["serial"] = serial
        await shop.check(days=2)
        await shop.report(served=served)
        assert (await shop.check_repeatedly())[HTTPS]["health"]["reasons"]
        assert await shop.list_alerts() == ["host"]
        assert list(await shop.list_rows()) == ["web1"]


async def test_fault_of_a_host_does_not_join_the_sent_alert_of_another_endpoint():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        manual = await shop.monitor.add("partner.example.test")
        shop.serve(REFUSED)
        await shop.report(served={"ok": False, "why": "stopped"})
        await shop.check_repeatedly()
        sent_key = "endpoint_unreachable alice"

        async def select_alerts():
            problems = await shop.services.monitoring.alerts.collector.list_all_problems()
            return (await select_notified_alerts(problems, "alice".__eq__, {sent_key})).alerts

        alerts = await select_alerts()
        assert HTTPS not in alerts[sent_key].detail
        assert len({alert.cause for alert in alerts.values()}) == 2
        await shop.monitor.send("DELETE", f"endpoints/{manual['id']}", status=204)
        assert HTTPS in (await select_alerts())[sent_key].detail, "the sent alert must not count as resolved"


async def test_repair_on_the_host_repeats_the_check_at_most_once_a_minute():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        healthy_servers = shop.monitor.network.servers
        shop.serve(issue_chain("other.example.test"))
        await shop.report(HTTPS, served={"ok": False, "why": "wrong certificate"})
        await shop.check(hours=1)
        shop.monitor.network.servers = healthy_servers
        await shop.report(HTTPS)
        assert (await shop.check(seconds=30))[HTTPS]["health"]["level"] == "outage"
        await shop.check(seconds=30)
        assert (await shop.list_alerts(), await shop.get_level()) == ([], "healthy")


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_removal_from_the_last_host_repeats_the_check_before_a_deletion(is_replaced):
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        if is_replaced:
            shop.serve(issue_chain(SHOP))
        report = {"host": "web1", "certificates": []}
        await shop.monitor.send("POST", "certificate/report", report, headers=shop.token, status=204)
        await shop.check(minutes=1)
        deletion = await shop.monitor.send("POST", "impact", {"action": "delete", "certificates": ["alice/shop"]})
        dependents = deletion["impacts"][0]["dependents"]
        endpoints = [dependent["name"] for dependent in dependents if dependent["kind"] == "endpoint"]
        assert endpoints == ([] if is_replaced else [HTTPS])


@pytest.mark.parametrize(("errno", "is_outage"), [(socket.EAI_NONAME, False), (socket.EAI_AGAIN, True)])
async def test_name_that_has_left_dns_is_no_outage(errno, is_outage):
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(issue_chain("other.example.test"))
        await shop.check(hours=1)
        with mock.patch.object(
            shop.services.features.endpoints.checker._prober, "resolve", side_effect=socket.gaierror(errno, "")
        ):
            await shop.check_repeatedly()
        assert bool(await shop.list_alerts()) == is_outage
        await shop.check(hours=1)
        assert await shop.get_level() == "outage", "the name is back"


async def test_host_causes_a_bounded_number_of_checks_for_covered_names(monkeypatch):
    monkeypatch.setattr(
        "acme_manager.server.services.features.endpoints.name_plan.MAX_AUTOMATIC_ENDPOINTS_PER_HOST", 12
    )
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.store.MAX_ENDPOINTS", 1)
    async with open_shop() as shop:
        shop.serve(REFUSED)
        invalid = ("other.example.test:443", f"a.b.{SHOP}:443", f"*.{SHOP}:443", f"a b.{SHOP}:443", f"{SHOP}:0", "")
        await shop.report(f"mail.{SHOP}:2525/smtp", *invalid)
        assert [endpoint["starttls"] for endpoint in (await shop.check()).values()] == ["smtp"]
        sites = [f"mail.{SHOP}:2525/smtp", *(f"{SHOP}:{port}" for port in range(1, 11))]
        await shop.report(*sites, *(f"{SHOP}:{port}" for port in range(11, 50)))
        assert len(await shop.check()) == 11
        await shop.report(*sites, *(f"site{number}.{SHOP}:443" for number in range(5)))
        assert len(await shop.check()) == 12
        assert shop.services.features.endpoints.automatic.over_limit_count == 4
        await shop.monitor.add("manual.example.test")


async def test_enrolled_host_has_one_limit_under_all_its_names(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.name_plan.MAX_AUTOMATIC_ENDPOINTS_PER_HOST", 2)
    async with open_shop() as shop:
        command = await shop.monitor.send("POST", "enrollments?owner=alice", {"name": "shop"}, status=201)
        body = {"code": command["enrollment_token"], "host": "web0"}
        shop.token = bearer_headers((await shop.monitor.send("POST", "invitation/host", body, headers={}))["token"])
        for number in range(3):
            await shop.report(f"site{number}.{SHOP}:443", host=f"web{number}")
        assert len(await shop.check()) == 2


async def test_checks_follow_the_certificate_and_end_with_its_names():
    async with open_shop() as shop:
        await shop.report(HTTPS, f"www.{SHOP}:443")
        await shop.check()
        await shop.monitor.send("PUT", "certificate", REQUEST | {"san": ""}, headers=shop.token)
        assert list(await shop.check()) == [HTTPS]
        shop.serve(issue_chain("other.example.test"))
        shop.monitor.api.token(username="bob")
        shop.services.hosts.reports.collection.remove("alice/web1")
        for old_id, new_id in (("alice/shop", "alice/store"), ("alice/store", "bob/store")):
            await shop.monitor.send("POST", "certificate/rename", {"id": old_id, "new_id": new_id})
            assert (await shop.check(hours=1))[HTTPS]["owner"] == new_id.partition("/")[0]
            assert await shop.get_level() == "outage"
        await shop.monitor.send("DELETE", "certificate/store?owner=bob", status=204)
        assert not await shop.check()
        assert not len(shop.services.features.endpoints.registry.states)


async def test_manual_endpoint_has_precedence_and_a_removal_lasts():
    async with open_shop() as shop:
        manual = await shop.monitor.add(allow_untrusted=True)
        await shop.report(HTTPS)
        assert not await shop.check()
        assert [entry["allow_untrusted"] for entry in await shop.monitor.send("GET", "endpoints?origin=all")] == [True]
        await shop.monitor.send("DELETE", f"endpoints/{manual['id']}", status=204)
        automatic = (await shop.check())[HTTPS]
        await shop.monitor.send("DELETE", f"endpoints/{automatic['id']}", status=204)
        await shop.monitor.send("DELETE", "certificate/shop", headers=shop.token, status=204)
        await shop.check()
        await shop.monitor.send("POST", "certificate", REQUEST, headers=shop.token, status=201)
        await shop.report(HTTPS, f"{SHOP}:8443", host="web2")
        assert list(await shop.check()) == [f"{SHOP}:8443"]


async def test_endpoints_need_the_setting():
    async with open_shop() as shop:
        await shop.report(check="127.0.0.1:587")
        assert (await shop.check())[f"{SHOP}:587"]["starttls"] == "smtp"
        shop.services.hosts.reports.collection.remove("alice/web1")
        configure_common(shop.services, automatic_endpoints=False)
        shop.monitor.network.connections.clear()
        assert not await shop.check(hours=2)
        assert not shop.monitor.network.connections
        configure_common(shop.services, automatic_endpoints=True)
        assert list(await shop.check()) == [f"{SHOP}:587"]


async def test_report_never_widens_the_confirmation_of_the_install_page():
    async with open_shop() as shop:
        shop.serve(issue_chain(), LAN_ADDRESS)
        for names, address in (([SHOP], "192.168.1.21"), ([SHOP], "127.0.0.1"), (["other.example.test"], LAN_ADDRESS)):
            body = {"certificate": "alice/shop", "names": names, "confirmed_addresses": [address]}
            await shop.monitor.send("POST", "endpoints/lan-names", body, status=400)
        admin = await administrator(shop.monitor.api)
        page = await admin.submit((await admin.get("host-add?certificate=alice/shop")).form("host-add"))
        assert LAN_ADDRESS in page.text
        await admin.submit(page.form("endpoints-lan"))
        assert not await shop.check(), "no agent has verified the name"
        await shop.report(HTTPS, f"{SHOP}:5432/postgres", f"www.{SHOP}:443")
        endpoints = await shop.check()
        assert [address for address, entry in endpoints.items() if entry["addresses"][0]["address"]] == [HTTPS]
        assert "Checked only on the host" in (await admin.get("endpoints")).text
        assert "Confirm LAN" in (await admin.get(f"endpoint?id={endpoints[f'www.{SHOP}:443']['id']}")).text

        shop.serve(issue_chain(), "192.168.1.21")
        assert "endpoint confirm alice/shop" in (await shop.check_repeatedly())[HTTPS]["error"]
        assert {(target.host, target.port) for target in shop.monitor.network.connections} == {(LAN_ADDRESS, 443)}
        assert await shop.list_alerts() == ["endpoint_unreachable"]
        await admin.submit((await admin.get("endpoints-lan?certificate=alice/shop")).form("endpoints-lan"))
        await shop.check()
        assert not await shop.list_alerts()


async def test_commands_confirm_list_and_remove_but_export_and_prune_ignore():
    async with open_shop() as shop, serving(shop.monitor.api.app) as server:

        async def run(line, text=None):
            command, *arguments = line.split()
            with capture_logs():
                result = await Site(server).run(command, text, *arguments)
            assert result.exit_code == 0, result
            return result.stdout + result.stderr

        await shop.report(HTTPS)
        shop.serve(issue_chain(), LAN_ADDRESS)
        assert "endpoint confirm alice/shop" in await run("host add shop")
        assert LAN_ADDRESS in await run("endpoint confirm shop --dry-run")
        await shop.check()
        assert "automatic" in await run("endpoint list")
        assert "checked only on the host" in await run(f"endpoint show {SHOP}")
        for address, line in (
            (LAN_ADDRESS, f"host add shop --confirm-address {LAN_ADDRESS}"),
            ("192.168.1.21", "endpoint confirm alice/shop --yes"),
        ):
            shop.serve(issue_chain(), address)
            assert f"{SHOP} at {address}" in await run(line)
            assert (await shop.check())[HTTPS]["health"]["level"] == "healthy"
        assert HTTPS not in await run("export")
        await run("apply --prune --owner alice --yes", "version: 1\nendpoints: []\n")
        await run(f"endpoint remove {SHOP} --yes")
        assert not await shop.check()
