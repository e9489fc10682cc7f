"""What the checks of endpoints find, and how the results reach health, alerts, discovery and metrics."""

from __future__ import annotations

import errno
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.tls_probe.starttls import TlsUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.domain.endpoints.address_policy import LOOPBACK_ONLY
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import AddressProbeReport, EndpointProbeReport
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import write_batch
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.services.features.endpoints.monitoring import (
    HANGS,
    INTERMEDIATE,
    SHOP,
    Monitor,
    issue_chain,
    open_monitor,
)
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY, Buyer
from tests.unit.server.services.harness import NOW

HEALTHY = ("healthy", [])
NOT_VERIFIED = ("not_verified", [])
REFUSED = TlsUnavailable("no answer: Connection refused")
EXPIRED = issue_chain(end=NOW - timedelta(days=1))
OTHER_CA = make_ca("Other root")


@pytest.mark.exhaustive
async def test_a_fault_at_one_address_is_reported_everywhere_until_it_is_fixed() -> None:
    faults = [
        (issue_chain(end=NOW + timedelta(days=10)), "at_risk", "endpoint_expiring"),
        (EXPIRED, "outage", "endpoint_expiring"),
        (issue_chain("other.example.test"), "outage", "endpoint_rejected"),
        (to_pem(INTERMEDIATE.issue(SHOP)), "outage", "endpoint_untrusted"),
        (to_pem(OTHER_CA.issue(SHOP), OTHER_CA.certificate), "at_risk", "endpoint_untrusted"),
    ]
    async with open_monitor() as monitor:
        await monitor.add()
        for chain, level, code in faults:
            monitor.network.servers["::1"] = chain
            assert await monitor.run_checks(hours=1) == (level, [code])
            (alert,) = await monitor.list_notified_alerts()
            assert alert.runbook_key == code
            assert "(at ::1)" in alert.detail
            assert not await monitor.list_notified_alerts("bob")
            assert (await monitor.send("GET", "status"))["health"][level] == 1
            assert monitor.api.served("acme_manager_endpoints", level=level) == 1
            assert len(await monitor.send("GET", "discovery?owner=alice")) == 2

            monitor.network.servers["::1"] = monitor.network.servers["127.0.0.1"]
            assert await monitor.run_checks(hours=1) == HEALTHY
            assert not await monitor.list_notified_alerts()


async def test_accepting_untrusted_certificates_still_reports_their_expiry() -> None:
    async with open_monitor() as monitor:
        monitor.network.servers["127.0.0.1"] = to_pem(OTHER_CA.issue("printer", end=NOW + timedelta(days=30)))
        await monitor.add(allow_untrusted=True)
        assert await monitor.run_checks() == HEALTHY
        assert await monitor.run_checks(days=17) == ("at_risk", ["endpoint_expiring"])
        monitor.api.services.clock.at += timedelta(days=13)
        assert await monitor.send("GET", "endpoints?health=outage"), "the expiry needs no further check"


async def test_private_ca_is_trusted_with_its_revocations(monkeypatch: pytest.MonkeyPatch) -> None:
    leaf = OTHER_CA.issue(SHOP)
    revoked: set[int] = set()

    async def read_published() -> SimpleNamespace:
        return SimpleNamespace(
            trust_store=TrustStore([OTHER_CA.certificate], revoked_serials={OTHER_CA.certificate: revoked})
        )

    async with open_monitor() as monitor:
        services = monitor.api.services
        monkeypatch.setattr(type(services.issuers), "is_private_ca", lambda _self, name: name == "bare")
        monkeypatch.setattr(
            type(services.features.private_cas), "get", lambda *_: SimpleNamespace(read_published=read_published)
        )
        monitor.network.servers["127.0.0.1"] = to_pem(leaf)
        await monitor.add()
        assert await monitor.run_checks() == HEALTHY
        revoked.add(leaf.serial_number)
        assert await monitor.run_checks(hours=1) == ("outage", ["endpoint_rejected"])


@pytest.mark.exhaustive
async def test_failed_connections_raise_an_alert_only_when_they_repeat() -> None:
    async with open_monitor() as monitor:
        await monitor.add()
        monitor.network.servers["127.0.0.2"] = REFUSED
        for _ in range(2):
            assert await monitor.run_checks(minutes=2) == NOT_VERIFIED
            assert not await monitor.list_notified_alerts()
        assert await monitor.run_checks(minutes=2) == ("at_risk", ["endpoint_unreachable"])
        monitor.network.connections.clear()
        await monitor.run_checks(minutes=59)
        assert not monitor.network.connections
        del monitor.network.servers["127.0.0.2"]
        assert await monitor.run_checks(minutes=1) == HEALTHY


async def test_one_failed_connection_does_not_resolve_an_outage() -> None:
    async with open_monitor() as monitor:
        await monitor.add()
        for server in (EXPIRED, REFUSED):
            monitor.network.servers["127.0.0.1"] = server
            assert await monitor.run_checks(hours=1) == ("outage", ["endpoint_expiring"])


def make_no_route_error() -> TlsUnavailable:
    no_route = TlsUnavailable("no answer")
    no_route.__cause__ = OSError("all attempts failed")
    no_route.__cause__.__cause__ = ExceptionGroup("", [OSError(errno.ENETUNREACH, "Network is unreachable")])
    return no_route


async def test_dead_ipv6_address_raises_an_alert_if_the_server_has_an_ipv6_route() -> None:
    async with open_monitor() as monitor:
        await monitor.add()
        monitor.network.servers["::1"] = make_no_route_error()  # as a router reports an address without a network
        for _ in range(2):
            await monitor.run_checks(minutes=2)
        assert await monitor.run_checks(minutes=2) == ("at_risk", ["endpoint_unreachable"])


async def test_skipped_addresses_are_not_verified_and_raise_no_alert(monkeypatch) -> None:
    monkeypatch.setattr("acme_manager.common.tls_probe.endpoint._has_ipv6_route", lambda _address, _port: False)
    no_route = make_no_route_error()
    async with open_monitor() as monitor:
        chain = issue_chain()
        await monitor.add()
        for servers, reason in (
            ({"::1": no_route}, "(--server-name) instead"),
            ({"127.0.1.1": chain}, "outside the allowed networks"),
            ({f"127.0.0.{number}": chain for number in range(2, 19)}, "only 16 of 18 addresses"),
        ):
            monitor.network.servers = {"127.0.0.1": chain, **servers}
            assert await monitor.run_checks(hours=1) == NOT_VERIFIED
            (endpoint,) = await monitor.send("GET", "endpoints")
            assert reason in endpoint["skipped_parts"][0]
            assert not await monitor.list_notified_alerts()


async def test_name_that_moves_outside_the_allowed_networks_is_neither_contacted_nor_revealed() -> None:
    async with open_monitor() as monitor:
        await monitor.add("127.0.1.1:443", status=400)
        endpoint = await monitor.add()
        assert await monitor.run_checks() == HEALTHY
        monitor.network.servers = {"127.0.1.1": issue_chain()}
        assert await monitor.run_checks(hours=1) == NOT_VERIFIED
        result = await monitor.send("POST", f"endpoints/{endpoint['id']}/check")
        assert "outside the allowed networks" in result["error"]
        assert "127.0.1.1" not in str(result)
        assert {target.host for target in monitor.network.connections} == {"127.0.0.1"}


async def test_development_server_allows_only_loopback() -> None:
    async with open_monitor(flags=Flags(dev=True)) as monitor:
        endpoint = MonitoredEndpoint(owner="alice", host=SHOP, port=443, confirmed_addresses=("10.0.0.1",))
        assert monitor.api.services.features.endpoints.checker.get_address_policy(endpoint) is LOOPBACK_ONLY
        monitor.network.servers.clear()  # the system's resolver knows no name
        resolved = await monitor.api.services.features.endpoints.checker.resolve_hosts([SHOP, "example.com"])
        assert {host: list(map(str, found)) for host, found in resolved.items()} == {
            SHOP: ["127.0.0.1"],
            "example.com": [],
        }


@pytest.mark.exhaustive
async def test_each_managed_key_type_is_checked() -> None:
    async with open_monitor() as monitor:
        network = monitor.network
        monitor.api.harness.ca.now = monitor.api.services.clock.now
        chains = {}
        for key_type in ("ec256", "rsa2048"):
            request = {"name": key_type, "issuer": "test", "domain": SHOP, "key_type": key_type}
            issued = await monitor.send("POST", "certificate", request, headers=monitor.api.token(), status=201)
            chains[key_type] = issued["cert"]
        network.servers["127.0.0.1"] = chains["ec256"]
        await monitor.add(allow_untrusted=True)
        assert await monitor.run_checks() == HEALTHY
        assert len(network.connections) == 22, "a series does not repeat the refused request"
        for answer, expected in (
            (issue_chain("other.example.test", end=NOW - timedelta(days=1)), HEALTHY),
            (REFUSED, NOT_VERIFIED),
            (EXPIRED, ("outage", ["endpoint_expiring"])),
            (REFUSED, ("outage", ["endpoint_expiring"])),
            (chains["rsa2048"], HEALTHY),
            (chains["rsa2048"], HEALTHY),
        ):
            network.by_key_type["RSA"] = answer
            network.connections.clear()
            assert await monitor.run_checks(hours=1) == expected
        assert len(network.connections) == 2, "a known pair needs no series"


async def get_certificate_level(monitor: Monitor) -> str:
    return (await monitor.send("GET", "certificates"))[0]["health"]["level"]


@pytest.mark.exhaustive
async def test_certificate_is_verified_only_if_every_name_is_checked_completely(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_monitor() as monitor:
        services = monitor.api.services
        monitor.api.harness.ca.now = services.clock.now
        request = {"name": "shop", "issuer": "test", "domain": SHOP, "san": f"*.{SHOP}", "dns_challenge": "x"}
        issued = await monitor.send("POST", "certificate", request, headers=monitor.api.token(), status=201)
        monitor.network.servers["127.0.0.1"] = issued["cert"]
        for name, level in ((SHOP, "not_verified"), (f"www.{SHOP}", "healthy")):
            await monitor.add(name, allow_untrusted=True)
            assert await monitor.run_checks() == HEALTHY
            assert await get_certificate_level(monitor) == level

        def fail_to_read(*_arguments: object) -> None:
            raise AcmeManagerError("the engine is sealed")

        monkeypatch.setattr(type(services.issuers), "is_private_ca", lambda _self, name: name == "test")
        monkeypatch.setattr(type(services.features.private_cas), "get", fail_to_read)
        await monitor.add(status=200)
        assert await monitor.run_checks() == NOT_VERIFIED
        assert "chain was not validated" in (await monitor.send("GET", "endpoints"))[0]["skipped_parts"][0]
        assert await get_certificate_level(monitor) == "not_verified"


async def test_request_can_be_repeated_with_the_scope_that_it_needed() -> None:
    async with open_monitor() as monitor:
        for scope, starttls, statuses in ((Scope.CREATE, "", (201, 200)), (Scope.UPDATE, "smtp", (200, 200))):
            token = monitor.api.token(scope)
            for status in statuses:
                body = {"address": f"{SHOP}:25", "starttls": starttls}
                await monitor.send("POST", "endpoints", body, headers=token, status=status)


@pytest.mark.exhaustive
async def test_endpoints_verify_a_managed_certificate_and_find_an_old_version() -> None:
    async with open_monitor() as monitor:
        monitor.api.harness.ca.now = monitor.api.services.clock.now
        token = monitor.api.token()
        request = {
            "name": "shop",
            "issuer": "test",
            "domain": SHOP,
            "san": f"www.{SHOP},*.{SHOP}",
            "dns_challenge": "x",
        }
        first = await monitor.send("POST", "certificate", request, headers=token, status=201)
        monitor.network.servers["127.0.0.1"] = first["cert"]
        body = {"certificate": "alice/shop", "allow_untrusted": True}
        added = await monitor.send("POST", "endpoints/from-certificate", body, headers=token)
        assert [endpoint["address"] for endpoint in added["endpoints"]] == [f"{SHOP}:443", f"www.{SHOP}:443"]
        assert added["skipped_names"] == [f"*.{SHOP}"]
        await monitor.add("wrong.example.test", owner="bob")
        assert await get_certificate_level(monitor) == "not_verified"
        assert await monitor.run_checks() == HEALTHY
        assert await get_certificate_level(monitor) == "healthy", "another owner's failing endpoint has no effect"

        renewed = await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=token)
        assert await get_certificate_level(monitor) == "not_verified"
        assert await monitor.run_checks(hours=23) == HEALTHY
        for chain in (first["cert"], issue_chain()):
            monitor.network.servers["127.0.0.1"] = chain
            assert await monitor.run_checks(hours=2) == ("at_risk", ["endpoint_outdated"])
            assert await get_certificate_level(monitor) == "at_risk"
        monitor.network.servers["127.0.0.1"] = renewed["cert"]
        assert await monitor.run_checks(hours=1) == HEALTHY
        assert await get_certificate_level(monitor) == "healthy"


@pytest.mark.exhaustive
@pytest.mark.parametrize(("days_left", "deployment_hours"), [(20, 24), (8, 20), (7.25, 24), (1, 12)])
async def test_outdated_certificate_is_reported_a_week_before_expiry_if_possible(days_left, deployment_hours) -> None:
    async with open_monitor() as monitor:
        request = {"name": "shop", "domain": SHOP, "issuer": "test"}
        earlier = await monitor.send("POST", "certificate", request, status=201, headers=monitor.api.token())
        await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=monitor.api.token())
        expiry = monitor.api.services.clock.now() + timedelta(days=days_left)
        monitor.network.servers["127.0.0.1"] = issue_chain(end=expiry, serial=int(earlier["serial"], 16))
        await monitor.add(certificate="alice/shop")
        _, codes = await monitor.run_checks(hours=deployment_hours - 0.5)
        assert "endpoint_outdated" not in codes
        _, codes = await monitor.run_checks(hours=1)
        assert "endpoint_outdated" in codes


@pytest.mark.exhaustive
async def test_another_certificate_than_the_expected_one_gets_no_deployment_period() -> None:
    async with open_monitor() as monitor:

        async def request(name: str, domain: str) -> str:
            body = {"name": name, "domain": domain, "issuer": "test"}
            return (await monitor.send("POST", "certificate", body, status=201, headers=monitor.api.token()))["cert"]

        await request("shop", SHOP)
        await monitor.add(allow_untrusted=True, certificate="alice/shop")
        for chain in (issue_chain("other.example.test"), await request("default", "default.example.test")):
            monitor.network.servers["127.0.0.1"] = chain
            assert await monitor.run_checks(hours=1) == ("at_risk", ["endpoint_outdated"])
        monitor.network.servers["127.0.0.1"] = await request("second-key-type", SHOP)
        assert await monitor.run_checks(hours=1) == HEALTHY


@pytest.mark.exhaustive
async def test_endpoint_is_at_risk_without_its_expected_certificate() -> None:
    async with open_monitor() as monitor:
        token = monitor.api.token()
        request = {"name": "shop", "domain": SHOP, "issuer": "test"}
        await monitor.send("POST", "certificate", request, status=201, headers=token)
        await monitor.add(certificate="alice/shop")
        await monitor.send("DELETE", "certificate/shop", status=204, headers=token)
        assert await monitor.run_checks() == ("at_risk", ["endpoint_outdated"])
        (alert,) = await monitor.send("GET", "alerts", headers=token)
        entry = get_runbook_entry("expected certificate")
        assert (alert["title"], alert["remedy"]) == (entry.format_title(f"{SHOP}:443"), entry.alert_advice)
        await monitor.add(status=200)
        assert await monitor.run_checks(hours=2) == HEALTHY


async def test_only_the_assigned_agent_reports_and_its_silence_is_noticed() -> None:
    report = {"addresses": [{"address": "127.0.0.1", "chain": issue_chain()}]}
    async with open_monitor() as monitor:
        path = f"endpoint-checks/{(await monitor.add(agent='gateway'))['id']}"
        assert await monitor.run_checks(hours=2) == NOT_VERIFIED
        assert await monitor.run_checks(hours=1) == ("at_risk", ["endpoint_not_checked"])
        assert not monitor.network.connections
        other_host = monitor.api.token(Scope.READ, purpose="host web", certificates=("alice/shop",))
        await monitor.send("POST", path, report, headers=other_host, status=404)
        gateway = monitor.api.token(Scope.READ, purpose="host gateway", certificates=("alice/shop",))
        await monitor.send("POST", path, {"addresses": [{"chain": "damaged"}]}, headers=gateway, status=204)
        assert await monitor.run_checks() == NOT_VERIFIED
        await monitor.send("POST", path, report, headers=gateway, status=204)
        assert await monitor.run_checks() == HEALTHY

        path = f"endpoint-checks/{(await monitor.add())['id']}"
        await monitor.send("POST", path, report, headers=monitor.api.token(), status=404)


@pytest.mark.exhaustive
async def test_hanging_endpoints_keep_the_hourly_pace_and_do_not_starve_another_owner(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_monitor() as monitor:
        services = monitor.api.services.features.endpoints
        monitor.network.servers["127.0.0.1"] = HANGS
        await services.store.save(
            "bob", [MonitoredEndpoint(owner="bob", host=SHOP, port=port) for port in range(1, 301)]
        )
        await monitor.add()
        started_at = trio.current_time()
        totals = await services.checker.check_due_endpoints()
        assert totals["checked"] / (trio.current_time() - started_at) * 3600 > 5000
        assert totals["waiting"]
        assert 443 in [target.port for target in monitor.network.connections]


@pytest.mark.exhaustive
async def test_checks_that_are_due_at_once_are_spread(autojump_clock: trio.abc.Clock) -> None:
    async with open_monitor() as monitor:
        services = monitor.api.services.features.endpoints
        monitor.network.servers["127.0.0.1"] = REFUSED
        endpoints = [MonitoredEndpoint(owner="bob", host=SHOP, port=port) for port in range(1, 51)]
        await services.store.save("bob", endpoints)
        with trio.move_on_after(1.95):
            await services.checker.check_due_endpoints()
        assert len(monitor.network.connections) == 20


async def test_concurrent_results_do_not_queue_up_for_the_thread_that_orders_need(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = []

    async def compute_slowly(function: Callable[..., Any], *args: Any) -> Any:
        events.append("queued")
        await trio.sleep(1)
        events.append("finished")
        return function(*args)

    monkeypatch.setattr("acme_manager.server.services.features.endpoints.recorder.compute_in_thread", compute_slowly)
    endpoint = MonitoredEndpoint(owner="bob", host=SHOP, port=443)
    report = EndpointProbeReport(addresses=(AddressProbeReport(address="127.0.0.1", chain=EXPIRED),))
    async with open_monitor() as monitor, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(monitor.api.services.features.endpoints.recorder.record, endpoint, report)
    assert events == ["queued", "finished"] * 3


async def serve_managed_certificate(monitor: Monitor) -> None:
    monitor.api.harness.ca.now = monitor.api.services.clock.now
    request = {"name": "shop", "issuer": "test", "domain": SHOP, "dns_challenge": "x"}
    issued = await monitor.send("POST", "certificate", request, headers=monitor.api.token(), status=201)
    monitor.network.servers["127.0.0.1"] = issued["cert"]


@pytest.mark.exhaustive
async def test_revoked_certificate_is_an_outage_although_its_record_is_deleted() -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True)
        assert await monitor.run_checks() == HEALTHY
        path = f"certificate/test/{SHOP}?name=shop&revoke=true"
        await monitor.send("DELETE", path, headers=monitor.api.token(), status=204)
        assert await monitor.run_checks(minutes=1) == ("outage", ["endpoint_rejected"])
        monitor.network.connections.clear()
        await monitor.run_checks(minutes=10)
        assert monitor.network.connections == [], "a revocation causes only one early check"


async def test_revocation_outlasts_its_issuer(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True)
        assert await monitor.run_checks() == HEALTHY
        path = f"certificate/test/{SHOP}?name=shop&revoke=true"
        await monitor.send("DELETE", path, headers=monitor.api.token(), status=204)
        monkeypatch.setattr(type(monitor.api.services.issuers), "names", lambda _self: ())
        assert await monitor.run_checks(minutes=1) == ("outage", ["endpoint_rejected"])


@pytest.mark.exhaustive
async def test_served_revoked_certificate_is_an_outage_of_its_replacement() -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        path = f"certificate/test/{SHOP}?name=shop&revoke=true"
        await monitor.send("DELETE", path, headers=monitor.api.token(), status=204)
        for owner, name, san in (("bob", "shop", ""), ("alice", "other", "a.example.test"), ("alice", "shop", "")):
            request = {"name": name, "issuer": "test", "domain": SHOP, "san": san, "dns_challenge": "x"}
            await monitor.send("POST", f"certificate?owner={owner}", request, status=201)
        await monitor.add(allow_untrusted=True)
        await monitor.run_checks()
        certificates = await monitor.send("GET", "certificates")
        assert [entry["id"] for entry in certificates if entry["health"]["level"] == "outage"] == ["alice/shop"]


@pytest.mark.exhaustive
async def test_earlier_version_with_a_leaked_key_gets_no_deployment_period() -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True)
        await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=monitor.api.token())
        assert await monitor.run_checks() == HEALTHY
        served_key = extract_leaf_public_key(str(monitor.network.servers["127.0.0.1"]))
        async with write_batch() as batch:
            RevokedSerials(monitor.api.harness.base).record_leaked_key_hash(batch, hash_public_key(served_key))
        assert await monitor.run_checks(hours=1) == ("at_risk", ["endpoint_key_compromised"])


@pytest.mark.exhaustive
async def test_imported_certificate_with_a_leaked_key_is_a_risk_before_its_replacement() -> None:
    async with open_monitor() as monitor:
        buyer = Buyer(monitor.api, monitor.api.token())
        await buyer.buy()
        monitor.network.servers["127.0.0.1"] = (await buyer.fetch())["cert"]
        await monitor.add(allow_untrusted=True)
        assert await monitor.run_checks(minutes=1) == HEALTHY
        await buyer.send("POST", "certificate/replace-key", 202, name="shop")
        assert await monitor.run_checks(hours=1) == ("at_risk", ["endpoint_key_compromised"])

        await buyer.buy()
        (certificate,) = await buyer.send("GET", "certificates")
        assert certificate["health"]["level"] == "at_risk"


@pytest.mark.exhaustive
async def test_unmanaged_certificate_with_a_leaked_key_is_a_risk() -> None:
    async with open_monitor() as monitor:
        buyer = Buyer(monitor.api, monitor.api.token())
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY)  # the key of the endpoint's certificate
        await monitor.add()
        assert await monitor.run_checks(minutes=1) == HEALTHY
        await buyer.send("POST", "certificate/replace-key", 202, name="shop")
        assert await monitor.run_checks(hours=1) == ("at_risk", ["endpoint_key_compromised"])


async def test_wrong_name_does_not_count_against_the_default_certificate_of_a_service() -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add("other.example.test")
        assert "endpoint_rejected" in (await monitor.run_checks())[1]
        reasons = (await monitor.send("GET", "certificates"))[0]["health"]["reasons"]
        assert "endpoint_rejected" not in [reason["code"] for reason in reasons]


@pytest.mark.exhaustive
async def test_impact_lists_the_endpoints_that_serve_an_affected_version() -> None:
    async def list_affected(action: str) -> list[str]:
        (impact,) = (await monitor.send("POST", "impact", {"action": action, "certificates": ["alice/shop"]}))[
            "impacts"
        ]
        return [dependent["name"] for dependent in impact["dependents"] if dependent["kind"] == "endpoint"]

    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True, certificate="alice/shop")
        await monitor.add(f"{SHOP}:8443", owner="bob")
        await monitor.run_checks()
        for action in ("revoke", "delete", "replace"):
            assert await list_affected(action) == [f"{SHOP}:443"]
        assert await list_affected("revoke_earlier") == []
        await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=monitor.api.token())
        assert await list_affected("revoke_earlier") == [f"{SHOP}:443"]
        monitor.network.servers["127.0.0.1"] = issue_chain()
        await monitor.run_checks(hours=1)
        assert await list_affected("revoke") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(("san", "status"), [("", 400), (f"*.{SHOP.partition('.')[2]}", 200)])
async def test_edit_may_not_lose_the_name_of_an_added_endpoint(san, status) -> None:
    async with open_monitor() as monitor:
        request = {"name": "shop", "issuer": "test", "domain": "other.example.com", "dns_challenge": "kvring"}
        issued = await monitor.send(
            "POST", "certificate", request | {"san": SHOP}, headers=monitor.api.token(), status=201
        )
        monitor.network.servers["127.0.0.1"] = issued["cert"] + issued["ca_issuer"]
        await monitor.add(allow_untrusted=True, certificate="alice/shop")
        await monitor.run_checks()
        await monitor.send("PUT", "certificate?owner=alice", request | {"san": san}, status=status)


@pytest.mark.exhaustive
async def test_undoing_a_wrong_import_breaks_no_name_of_an_endpoint() -> None:
    async with open_monitor() as monitor:
        buyer = Buyer(monitor.api, monitor.api.token())
        right = sign_csr(OWN_CSR, names=[SHOP]) + CA_BUNDLE
        await buyer.upload(right, OWN_KEY)
        monitor.network.servers["127.0.0.1"] = right.decode()
        await monitor.add(allow_untrusted=True, certificate="alice/shop")
        await monitor.run_checks()
        wrong = sign_csr(OWN_CSR, names=["blog.example.test"])
        assert (await buyer.upload(wrong, allow_in_use=True))["lost_names"] == [SHOP]
        undone = await buyer.upload(right, accept_warnings=True)
        assert not undone["lost_names"]
        assert not undone["impact"]["outage_at"]


async def test_impact_lists_the_endpoints_of_a_renamed_certificate() -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True)
        await monitor.run_checks()
        await monitor.send("POST", "certificate/rename", {"id": "alice/shop", "new_id": "alice/store"})
        preview = await monitor.send("POST", "impact", {"action": "revoke", "certificates": ["alice/store"]})
        assert f"{SHOP}:443" in [dependent["name"] for dependent in preview["impacts"][0]["dependents"]]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("host", "alert_count"), [(SHOP, 1), ("web2", 2)])
async def test_outdated_host_explains_only_its_own_endpoint(host: str, alert_count: int) -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True)
        old = monitor.api.harness.state.certificates.get("alice/shop")
        await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=monitor.api.token())
        await monitor.run_checks(hours=25)
        served = ServedCertificateProbe(ok=True, serial=old.serial)
        installed = InstalledCertificate(name="shop", fingerprint=old.fingerprint, served=served)
        report = AgentHostReport(host=host, certificates=(installed,))
        monitor.api.services.hosts.reports.accept_report("alice", report)
        assert len(await monitor.list_notified_alerts()) == alert_count


@pytest.mark.exhaustive
async def test_endpoint_with_a_problem_is_checked_once_soon_after_a_renewal() -> None:
    async with open_monitor() as monitor:
        await serve_managed_certificate(monitor)
        await monitor.add(allow_untrusted=True)
        await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=monitor.api.token())
        await monitor.run_checks(hours=25)
        await monitor.send("POST", "certificate/renew", {"name": "shop"}, headers=monitor.api.token())
        monitor.network.connections.clear()
        for _ in range(3):
            await monitor.run_checks(minutes=3)
        assert len(monitor.network.connections) == 21, "one check with a series of handshakes"


async def test_series_of_handshakes_is_made_only_for_a_new_certificate() -> None:
    async with open_monitor() as monitor:
        await monitor.add()
        for _ in range(2):
            monitor.network.servers["127.0.0.1"] = issue_chain()
            for handshakes in (21, 1):
                monitor.network.connections.clear()
                await monitor.run_checks(hours=1)
                assert len(monitor.network.connections) == handshakes


async def test_expiry_between_two_checks_is_in_the_past_tense() -> None:
    async with open_monitor() as monitor:
        monitor.network.servers["127.0.0.1"] = issue_chain(
            start=NOW - timedelta(days=9), end=NOW + timedelta(minutes=5)
        )
        await monitor.add()
        for minutes, text in ((0, "expires on"), (10, "expired on")):
            await monitor.run_checks(minutes=minutes)
            (alert,) = await monitor.list_notified_alerts()
            assert text in alert.detail


async def test_names_and_addresses_outside_the_allowed_networks_are_refused_with_instructions() -> None:
    async with open_monitor() as monitor:
        await monitor.add()
        monitor.network.servers = {"127.0.1.1": issue_chain()}
        by_name = str(await monitor.add("nas.example.test", status=400))
        by_address = str(await monitor.add("127.0.1.1", status=400))
        assert '"127.0.1.1/32"' in by_address
        assert "127.0.1.1" not in by_name
        assert all("systemctl reload acme-manager" in refusal for refusal in (by_name, by_address))
        assert not monitor.network.connections

        await monitor.add(allow_untrusted=True, status=200)
        await monitor.add("nas.example.test", agent="gateway")
        monitor.network.servers["127.0.0.1"] = issue_chain()
        await monitor.add("nas.example.test")
