from __future__ import annotations

from ipaddress import ip_address
from typing import Any

import dns.resolver
import pytest
import trio
from dns import rrset
from dns.message import Message, make_query, make_response
from dns.rcode import NXDOMAIN
from dns.rdatatype import RdataType
from trio.testing import MockClock

from acme_manager.common.config.model import DnsConfig, DnsZone
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.query import DnsQueryRejected, DnsServer, NoDnsResponse, has_route
from tests.fakes.clock import elapsed
from tests.fakes.zones import ServedLookup


def test_configured_resolvers_come_in_their_order_with_their_ports() -> None:
    lookup = DnsLookup(DnsConfig(resolvers=(("192.0.2.2", 5353), ("192.0.2.1", 53))))
    assert lookup.get_resolvers("example.com") == (DnsServer("192.0.2.2", 5353), DnsServer("192.0.2.1", 53))


def test_without_configured_resolvers_the_systems_are_used(monkeypatch: pytest.MonkeyPatch) -> None:
    class System:
        nameservers = ("192.0.2.7", "2001:db8::7")

    monkeypatch.setattr(dns.resolver, "Resolver", System)
    assert DnsLookup(DnsConfig()).get_resolvers("example.com") == (DnsServer("192.0.2.7"), DnsServer("2001:db8::7"))


def test_no_resolver_at_all_is_an_error_that_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    def none() -> None:
        raise dns.resolver.NoResolverConfiguration

    monkeypatch.setattr(dns.resolver, "Resolver", none)
    with pytest.raises(DnsFailed, match="or set ACME_MANAGER_DNS_RESOLVERS"):
        _ = DnsLookup(DnsConfig()).get_resolvers("example.com")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "targets"),
    [
        ("_acme-challenge.example.test", ["_acme-challenge.example.test", "www.cloud.test"]),
        ("_acme-challenge.new.example.test", ["_acme-challenge.new.example.test", "www.cloud.test"]),
        ("_acme-challenge.there.example.test", ["_acme-challenge.there.example.test"]),
        ("_acme-challenge.deleg.example.test", ["deleg.acme.test"]),
        ("_acme-challenge.same.example.test", ["www.cloud.test"]),
        ("_acme-challenge.one.example.test", ["one.wild.test", "www.cloud.test"]),
        ("_acme-challenge.lost.test", ["_acme-challenge.lost.test"]),
    ],
)
async def test_wildcard_cname_target_is_only_a_fallback(name: str, targets: list[str]) -> None:
    zone = """
* CNAME www.cloud.test.
there A 192.0.2.7
_acme-challenge.deleg CNAME deleg.acme.test.
_acme-challenge.same CNAME www.cloud.test.
_acme-challenge.one CNAME one.wild.test.
"""
    others = {
        "acme.test": "",
        "cloud.test": "www A 192.0.2.8",
        "wild.test": "* CNAME www.cloud.test.",
        "lost.test": "* CNAME a.circle.test.",
        "circle.test": "a CNAME b\nb CNAME a",
    }
    assert await ServedLookup({"example.test": zone, **others}).find_txt_record_targets(name) == tuple(targets)


async def test_addresses_need_no_soa_record(monkeypatch: pytest.MonkeyPatch) -> None:
    lookup = ServedLookup({"example.test": "www A 192.0.2.8\nwww A 192.0.2.7\nwww AAAA 2001:db8::1"})
    query_resolvers = lookup._query_resolvers

    async def refuse_soa_queries(name: str, record_type: RdataType, *servers: Any) -> Message:
        if record_type == RdataType.SOA:
            raise DnsQueryRejected("the resolver returns NOTIMP")
        return await query_resolvers(name, record_type, *servers)

    monkeypatch.setattr(lookup, "_query_resolvers", refuse_soa_queries)
    with pytest.raises(DnsFailed, match="NOTIMP"):
        await lookup.fetch_records("www.example.test", RdataType.A)
    assert await lookup.list_addresses("www.example.test") == ["2001:db8::1", "192.0.2.7", "192.0.2.8"]


class OneFamilyUnreachableLookup(ServedLookup):
    """Has routes for both IP families, but loses the queries to name servers over the family `lost`."""

    lost = 0

    async def ask(self, server: DnsServer, name: str, kind: RdataType, *, recurse: bool, **more: Any) -> Message:
        if not recurse and ip_address(server.address).version == self.lost:
            raise NoDnsResponse("did not respond")
        return await super().ask(server, name, kind, recurse=recurse, **more)


@pytest.mark.parametrize(
    ("routed", "lost", "expected_address"),
    [
        ({4, 6}, 0, "127.0.0.1"),
        ({4}, 0, "127.0.0.1"),
        ({6}, 0, "2001:db8::1"),
        (set[int](), 0, "127.0.0.1"),
        ({4, 6}, 4, "2001:db8::1"),
        ({4, 6}, 6, "127.0.0.1"),
    ],
)
async def test_name_servers_are_asked_at_an_address_that_this_host_can_reach(
    monkeypatch: pytest.MonkeyPatch, routed: set[int], lost: int, expected_address: str
) -> None:
    async def has_route(server: DnsServer) -> bool:
        await trio.lowlevel.checkpoint()
        return ip_address(server.address).version in routed

    monkeypatch.setattr("acme_manager.server.dns.query.has_route", has_route)
    lookup = OneFamilyUnreachableLookup({"example.test": "ns AAAA 2001:db8::1"})
    lookup.lost = lost
    servers = await lookup.find_authoritative_servers("www.example.test")
    assert [server.address for server in servers] == [expected_address]


async def test_has_route_sends_no_packet() -> None:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as silent:
        await silent.bind(("127.0.0.1", 0))
        assert await has_route(DnsServer(*silent.getsockname()))
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.05):
            await silent.recv(1)


async def test_dnssec_failure_is_distinguished_from_resolver_failure() -> None:
    lookup = ServedLookup({"example.test": "", "other.test": ""})
    await lookup.check_dnssec_signatures("www.example.test")
    lookup.bogus = {"example.test"}
    for query in (lookup.check_dnssec_signatures, lookup.find_txt_record_targets):
        with pytest.raises(DnsFailed) as caught:
            await query("www.example.test")
        assert caught.value.cause == "dnssec"
        assert str(caught.value).endswith(
            "127.0.0.1:53 rejects the DNSSEC signatures (SERVFAIL, but it answers with validation disabled): "
            "signature expired (extended error 7)"
        )
    await lookup.check_dnssec_signatures("www.other.test")


async def test_servfail_falls_back_to_parent_names() -> None:
    lookup = ServedLookup({"example.test": "_acme-challenge.st CNAME st.auth.test.", "auth.test": ""})
    lookup.failing = {"st.example.test"}
    assert await lookup.find_txt_record_targets("_acme-challenge.st.example.test") == ("st.auth.test",)
    lookup.failing = {"www.example.org", "example.org", "org"}
    with pytest.raises(DnsFailed, match=r"SOA record of www\.example\.org can't .*SERVFAIL"):
        await lookup.find_txt_record_targets("_acme-challenge.www.example.org")


class SplitHorizonLookup(ServedLookup):
    """The resolver hides `home.test` for its own network, while the server of `test` refers to the public server."""

    async def ask(self, server: DnsServer, name: str, kind: RdataType, *, recurse: bool, **more: Any) -> Message:
        if not name.endswith("home.test") or server.name == "ns.harness.test":
            return await super().ask(server, name, kind, recurse=recurse, **more)
        response = make_response(make_query(name, kind))
        if recurse:
            response.set_rcode(NXDOMAIN)
        else:
            response.authority.append(rrset.from_text("home.test.", 300, "IN", "NS", "ns.harness.test."))
        return response


async def test_zone_hidden_by_resolver_is_found_through_parent_referral(autojump_clock: MockClock) -> None:
    lookup = SplitHorizonLookup({"test": "", "harness.test": "", "home.test": ""})
    name = "_acme-challenge.nas.home.test"
    assert await lookup.find_zone(name) == "home.test"
    for _ in range(2):
        assert [server.name for server in await lookup.find_authoritative_servers(name)] == ["ns.harness.test"]
        assert [server.name for server in await lookup.select_servers_for_zone_detection(name)] == ["ns.harness.test"]
        await trio.sleep(301)  # the cache expires


class GlueLookup(ServedLookup):
    """Only the referral to `auth.example.test` has an address for the name server `host`."""

    def __init__(self, host: str, *, is_only_server: bool = True) -> None:
        super().__init__({"example.test": "", "auth.example.test": f"@ NS {host}."})
        self.host = host
        self.is_only_server = is_only_server

    async def ask(self, server: DnsServer, name: str, kind: RdataType, *, recurse: bool, **more: Any) -> Message:
        response = make_response(make_query(name, kind))
        if server.name == "ns.example.test" and name.endswith("auth.example.test"):
            response.authority.append(rrset.from_text("auth.example.test.", 300, "IN", "NS", f"{self.host}."))
            response.additional.append(rrset.from_text(f"{self.host}.", 300, "IN", "A", "127.0.0.4"))
        elif name != "ns.auth.example.test" or not self.is_only_server:
            return await super().ask(server, name, kind, recurse=recurse, **more)
        return response


@pytest.mark.parametrize("failing_name", ["", "inner.auth.example.test", "auth.example.test"])
async def test_name_server_is_found_through_its_glue_record(autojump_clock: MockClock, failing_name: str) -> None:
    lookup = GlueLookup("inner.auth.example.test")
    lookup.failing = {failing_name}
    assert await lookup.find_authoritative_servers("a.auth.example.test") == (DnsServer("127.0.0.4", 53, lookup.host),)


async def test_glue_record_adds_to_the_name_servers_that_resolve(autojump_clock: MockClock) -> None:
    lookup = GlueLookup("inner.auth.example.test", is_only_server=False)
    servers = await lookup.find_authoritative_servers("a.auth.example.test")
    assert [server.address for server in servers] == ["127.0.0.1", "127.0.0.4"]


async def test_glue_record_from_outside_the_parent_zone_is_ignored(autojump_clock: MockClock) -> None:
    with pytest.raises(DnsFailed, match=r"has an IP address .* dns_zones\.auth\.example\.test\.servers"):
        await GlueLookup("ns.other.test").find_authoritative_servers("a.auth.example.test")


class RecordingLookup(ServedLookup):
    """Records the names that resolvers were asked for. If `lost` is set, only resolvers can be reached."""

    remembered: set[str]
    lost = False

    async def ask(
        self, server: DnsServer, name: str, kind: RdataType, *, recurse: bool, among: int = 1, **more: Any
    ) -> Message:
        if recurse:
            self.remembered.add(name)
        elif self.lost:
            await trio.sleep(10 / among)
            raise NoDnsResponse("did not respond")
        return await super().ask(server, name, kind, recurse=recurse, **more)


@pytest.mark.parametrize("wait", [0.0, 60.0])
async def test_target_lookup_does_not_cause_negative_caching(autojump_clock: MockClock, wait: float) -> None:
    """A CA in the same network uses the same resolvers, and would get their cached negative answer."""
    name = "_acme-challenge.www.example.test"
    config = DnsConfig(resolvers=(("127.0.0.1", 53),), propagation_wait=wait)
    lookup = RecordingLookup({"example.test": "www A 192.0.2.7"}, config)
    lookup.remembered = set()
    assert await lookup.find_txt_record_targets(name) == (name,)
    assert name not in lookup.remembered
    lookup.lost = True
    if wait:  # a fixed wait is for networks that reach only resolvers
        assert await lookup.find_txt_record_targets(name) == (name,)
        assert name in lookup.remembered
        assert elapsed() < 3


async def test_error_names_the_setting_if_a_configured_server_does_not_serve_the_zone():
    zone = DnsZone(name="example.test", servers=(("127.0.0.2", 53),))
    lookup = ServedLookup({}, DnsConfig(resolvers=(("127.0.0.1", 53),), zones={"example.test": zone}))
    with pytest.raises(DnsFailed, match=r"127\.0\.0\.2:53\. dns_zones\.example\.test\.servers .*\.resolvers instead"):
        await lookup.find_txt_record_targets("_acme-challenge.www.example.test")
