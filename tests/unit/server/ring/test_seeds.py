"""Tests for choosing the node's own address and for resolving seed addresses."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import dns.asyncresolver
import dns.resolver
import ifaddr
import pytest
import structlog.testing
import trio

from acme_manager.common.config.flags import MEMBERLIST_FLAG_PREFIX, MEMBERLIST_FLAGS, Flags
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.ring.seeds import (
    Seed,
    SeedLookup,
    SeedResolver,
    guess_seeds_from_node_names,
    parse_seed,
    parse_seeds_from_flags,
)
from acme_manager.server.ring.settings import (
    RingAddress,
    apply_ring_members_to_flags,
    detect_local_address,
    resolve_ring_address,
)
from tests.unit.server.ring.network_adapters import adapter


def flags(memberlist: Mapping[str, Any] | None = None, **given: Any) -> Flags:
    defaults = {flag.name.removeprefix(MEMBERLIST_FLAG_PREFIX): flag.default for flag in MEMBERLIST_FLAGS}
    return Flags(ring_memberlist={**defaults, **(memberlist or {})}, **given)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> None:
    adapters = [
        adapter("lo", "127.0.0.1", "::1"),
        adapter("idle", "169.254.7.7", "fe80::1"),
        adapter("six", "2001:db8::5"),
        adapter("eth0", "192.0.2.10", "198.51.100.10"),
        adapter("eth1", "203.0.113.10"),
        adapter("bare"),
    ]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: adapters)


# --- where this node is ------------------------------------------------------------------------------------------


def test_without_any_flag_a_node_listens_on_its_first_real_ipv4_address(host: None) -> None:
    assert resolve_ring_address(flags()) == RingAddress(bind=("192.0.2.10", 7946), host="192.0.2.10", is_explicit=False)


@pytest.mark.parametrize(
    ("names", "expected_host"),
    [
        ("eth1", "203.0.113.10"),
        ("idle,eth1", "203.0.113.10"),
        ("idle", "169.254.7.7"),
        ("six", "2001:db8::5"),
        ("lo", "127.0.0.1"),
        ("idle, six", "2001:db8::5"),
    ],
)
def test_only_named_interfaces_are_considered(host: None, names: str, expected_host: str) -> None:
    assert resolve_ring_address(flags(ring_instance_interface_names=names)).host == expected_host


def test_missing_interface_error_lists_available_interfaces(host: None) -> None:
    with pytest.raises(ConfigInvalid, match=r"--ring.instance-interface-names: .*'eth7'.*eth0, eth1"):
        detect_local_address(["eth7"])


def test_interfaces_without_an_address_are_an_error_with_a_remedy(host: None) -> None:
    with pytest.raises(
        ConfigInvalid, match=r"--ring.instance-addr: there is no usable address on interface bare; set one"
    ):
        detect_local_address(["bare"])


def test_loopback_only_host_uses_loopback_and_logs_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: [adapter("lo", "127.0.0.1", "::1")])
    address = resolve_ring_address(flags())
    assert address.bind == ("127.0.0.1", 7946)
    assert address.is_loopback
    assert not address.is_explicit
    assert resolve_ring_address(flags(ring_instance_addr="127.0.0.1")).is_explicit


@pytest.mark.parametrize(
    ("given", "memberlist", "bind", "advertised"),
    [
        ({"ring_instance_addr": "10.1.1.1"}, {}, ("10.1.1.1", 7946), ("10.1.1.1", 7946)),
        ({"ring_instance_addr": "10.1.1.1", "ring_instance_port": 8000}, {}, ("10.1.1.1", 8000), ("10.1.1.1", 8000)),
        ({}, {"bind-addr": ("0.0.0.0",)}, ("0.0.0.0", 7946), ("192.0.2.10", 7946)),
        ({}, {"bind-addr": ("::",)}, ("::", 7946), ("2001:db8::5", 7946)),
        ({"ring_instance_addr": "10.1.1.1"}, {"bind-addr": ("0.0.0.0",)}, ("0.0.0.0", 7946), ("10.1.1.1", 7946)),
        ({}, {"bind-addr": ("10.2.2.2",), "bind-port": 7000}, ("10.2.2.2", 7000), ("10.2.2.2", 7000)),
        ({}, {"advertise-addr": "10.3.3.3"}, ("192.0.2.10", 7946), ("10.3.3.3", 7946)),
        ({}, {"advertise-port": 7001}, ("192.0.2.10", 7946), ("192.0.2.10", 7001)),
    ],
)
def test_flags_set_bind_and_advertise_addresses(
    host: None, given: dict[str, Any], memberlist: dict[str, Any], bind: tuple[str, int], advertised: tuple[str, int]
) -> None:
    address = resolve_ring_address(flags(memberlist, **given))
    assert address.bind == bind
    assert address.get_advertised_address(address.bind) == advertised


def test_bound_port_is_advertised() -> None:
    assert RingAddress(bind=("127.0.0.1", 0), host="127.0.0.1").get_advertised_address(("127.0.0.1", 4711)) == (
        "127.0.0.1",
        4711,
    )


@pytest.mark.parametrize(
    ("given", "memberlist", "flag"),
    [
        ({"ring_instance_addr": "node1"}, {}, "--ring.instance-addr"),
        ({}, {"advertise-addr": "node1"}, "--ring.memberlist.advertise-addr"),
        ({}, {"bind-addr": ("eth0",)}, "--ring.memberlist.bind-addr"),
        ({}, {"bind-addr": ("10.0.0.1", "10.0.0.2")}, "--ring.memberlist.bind-addr"),
    ],
)
def test_invalid_address_error_names_the_flag(
    host: None, given: dict[str, Any], memberlist: dict[str, Any], flag: str
) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        resolve_ring_address(flags(memberlist, **given))
    assert [validation_error.where for validation_error in caught.value.validation_errors] == [flag]


# --- where the others are ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "seed"),
    [
        ("10.0.0.1:8000", Seed(SeedLookup.LITERAL, "10.0.0.1", 8000)),
        ("10.0.0.1", Seed(SeedLookup.LITERAL, "10.0.0.1", 7946)),
        ("[2001:db8::1]:8000", Seed(SeedLookup.LITERAL, "2001:db8::1", 8000)),
        ("[2001:db8::1]", Seed(SeedLookup.LITERAL, "2001:db8::1", 7946)),
        ("2001:db8::1", Seed(SeedLookup.LITERAL, "2001:db8::1", 7946)),
        ("node1:8000", Seed(SeedLookup.HOST, "node1", 8000)),
        ("node1", Seed(SeedLookup.HOST, "node1", 7946)),
        ("dns+node1.example.com:8000", Seed(SeedLookup.HOST, "node1.example.com", 8000)),
        ("dns+10.0.0.1:8000", Seed(SeedLookup.LITERAL, "10.0.0.1", 8000)),
        ("dnssrv+_gossip._tcp.example.com", Seed(SeedLookup.SERVICE, "_gossip._tcp.example.com", 0)),
        ("dnssrvnoa+_gossip._tcp.example.com", Seed(SeedLookup.SERVICE, "_gossip._tcp.example.com", 0)),
    ],
)
def test_seed_is_parsed(text: str, seed: Seed) -> None:
    assert parse_seed(text) == seed


@pytest.mark.parametrize("text", ["", ":7946", "node1:0", "node1:99999", "a b", "[node1]:1", "a:b:c", "dnssrv+", "x:"])
def test_invalid_seed_is_rejected_with_advice(text: str) -> None:
    with pytest.raises(ValueError, match=r"write ip:port|is not an IP address|must be followed by the name"):
        parse_seed(text)


def test_both_seed_flags_are_parsed_and_all_errors_reported() -> None:
    seeds = parse_seeds_from_flags(flags({"join": ("10.0.0.3", "10.0.0.1")}, ring_join_members="10.0.0.1, node2:1,,"))
    assert list(map(str, seeds)) == ["10.0.0.1:7946", "dns+node2:1", "10.0.0.3:7946"]
    with pytest.raises(ConfigInvalid) as caught:
        parse_seeds_from_flags(flags({"join": ("b:0",)}, ring_join_members="a:0"))
    assert [validation_error.where for validation_error in caught.value.validation_errors] == [
        "--ring.join-members",
        "--ring.memberlist.join",
    ]


def test_names_of_nodes_are_guessed_to_be_names_of_hosts() -> None:
    assert list(map(str, guess_seeds_from_node_names(["node1", "10.0.0.1", "no host"], 7000))) == ["dns+node1:7000"]


async def test_literal_addresses_need_no_lookup_and_other_families_are_left_out() -> None:
    addresses = await SeedResolver("192.0.2.1").resolve_addresses(
        map(parse_seed, ["10.0.0.1:1", "[::1]:2", "10.0.0.1:1"])
    )
    assert addresses == [("10.0.0.1", 1)]


async def test_names_are_resolved_by_system_resolver() -> None:
    assert await SeedResolver("127.0.0.1").resolve_addresses([parse_seed("localhost:99")]) == [("127.0.0.1", 99)]


async def test_srv_records_yield_hosts_and_ports_despite_unresolvable_target(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def resolve(name: str, *_: object, lifetime: float) -> list[Any]:
        assert name == "_gossip._tcp.example.com"
        hosts = {7001: "localhost", 7002: "gone", 7003: "localhost"}
        return [
            SimpleNamespace(target=SimpleNamespace(to_text=lambda omit_final_dot, host=host: host), port=port)
            for port, host in hosts.items()
        ]

    async def getaddrinfo(host: str, port: int, **_: object) -> list[Any]:
        if host == "gone":
            raise socket.gaierror(-2, "Name or service not known")
        return [(0, 0, 0, "", ("127.0.0.1", port))]

    monkeypatch.setattr(dns.asyncresolver, "resolve", resolve)
    monkeypatch.setattr(trio.socket, "getaddrinfo", getaddrinfo)
    with structlog.testing.capture_logs() as logs:
        addresses = await SeedResolver("127.0.0.1").resolve_addresses([parse_seed("dnssrv+_gossip._tcp.example.com")])
    assert sorted(addresses) == [("127.0.0.1", 7001), ("127.0.0.1", 7003)]
    assert [log["member"] for log in logs] == ["dns+gone:7002"]


async def test_unresolvable_seed_is_logged_once_and_does_not_block_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(trio.socket, "getaddrinfo", unknown)
    resolver = SeedResolver("127.0.0.1")
    seeds = [parse_seed("nowhere:1"), parse_seed("127.0.0.2:2"), *guess_seeds_from_node_names(["guess"], 1)]
    with structlog.testing.capture_logs() as logs:
        for _ in range(2):
            assert await resolver.resolve_addresses(seeds) == [("127.0.0.2", 2)]
    assert [log["member"] for log in logs] == ["dns+nowhere:1"]


async def test_unresponsive_dns_server_times_out(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    async def silent(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(trio.socket, "getaddrinfo", silent)
    before = trio.current_time()
    assert await SeedResolver("127.0.0.1").resolve_addresses([parse_seed("slow:1"), parse_seed("127.0.0.2:2")]) == [
        ("127.0.0.2", 2)
    ]
    assert trio.current_time() - before == pytest.approx(5.0)


async def test_timeout_is_logged_once_and_only_for_configured_names(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    async def never_answer(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(trio.socket, "getaddrinfo", never_answer)
    seeds = [parse_seed("slow:1"), parse_seed("127.0.0.2:2"), *guess_seeds_from_node_names(["node2"], 2)]
    resolver = SeedResolver("127.0.0.1")
    with structlog.testing.capture_logs() as logs:
        for _ in range(2):
            await resolver.resolve_addresses(seeds)
    assert [(log.get("member"), log.get("error")) for log in logs] == [("dns+slow:1", "no response within 5 s")]


async def test_an_srv_name_without_records_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    async def resolve(*_: object, **__: object) -> None:
        raise dns.resolver.NXDOMAIN

    monkeypatch.setattr(dns.asyncresolver, "resolve", resolve)
    assert await SeedResolver("127.0.0.1").resolve_addresses([parse_seed("dnssrv+_x._tcp.example.com")]) == []


def test_a_node_finds_the_others_and_itself_in_the_configuration(host: None) -> None:
    members = ("203.0.113.9:7946", "203.0.113.10:7946")
    updated_flags = apply_ring_members_to_flags(flags(), members)
    assert (updated_flags.ring_join_members, updated_flags.ring_instance_addr) == (",".join(members), "203.0.113.10")
    assert (
        apply_ring_members_to_flags(flags(ring_instance_addr="192.0.2.10"), members).ring_instance_addr == "192.0.2.10"
    )
    given = flags(ring_join_members="10.0.0.9")
    assert apply_ring_members_to_flags(given, members) is given
    with pytest.raises(ConfigInvalid, match=r"common\.ring_members"):
        apply_ring_members_to_flags(flags(), ("a:b:c",))
