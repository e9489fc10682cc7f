"""At which addresses sites are verified, and what a site that can't be probed means."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
import trio

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification import services, sites
from acme_manager.agent.verification.advice import combine_observations_into_result
from acme_manager.agent.verification.coverage import GapKind, find_gaps_in_configurations
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import ANY_IPV4_ADDRESS, Directive, Site, SiteAddress
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.target import ProbeTarget
from tests.unit.agent.verification.samples import NGINX, NOW, SHOP, WILDCARD, named

EXTERNAL = "192.0.2.1"
EXTERNAL_IPV6 = "2001:db8::1"
PLACEHOLDER = named("localhost", self_signed=True)
PUBLIC = "192.88.99.1"  # only an answer of the simulated resolver
FLOATING = "192.0.2.9"
FILE = Path("site.pem")
PATTERN = r"~^(?<tenant>[a-z]+)\.example\.test$"


@pytest.fixture(autouse=True)
def local_addresses(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    addresses = {"127.0.0.1", "::1", "fe80::1", EXTERNAL}
    monkeypatch.setattr(sites, "list_local_addresses", lambda _: addresses)
    return addresses


def locate(addresses_by_name, sockets=("::",), leaf=WILDCARD) -> sites.HostSites:
    block = Directive(["server"], Path("site.conf"), 0, 0)
    configured = [
        Site(
            names=frozenset({name}),
            addresses=[SiteAddress(host, 443) for host in hosts],
            certificate_files=[FILE],
            block=block,
        )
        for name, hosts in addresses_by_name.items()
    ]
    config = WebServerConfig(files=ConfigFiles(), sites=configured, leaves={FILE: leaf})
    listeners = [
        TcpListener(NGINX, "nginx", "::1" if bound == "::" else "127.0.0.1", 443, frozenset(), bound_address=bound)
        for bound in sockets
    ]
    return sites.locate_sites(listeners, dict.fromkeys(listeners, config))


def names_at(host: sites.HostSites, address: str) -> set[str]:
    return host.get_sites_at(ProbeTarget(host=address, port=443)).names


@pytest.mark.parametrize("address", ["127.0.0.1", "localhost", EXTERNAL])
def test_check_finds_the_sites_of_the_socket_that_answers(address: str) -> None:
    assert names_at(locate({SHOP: ["*"]}), address) == {SHOP}
    separate = locate({"ipv6.test": ["::"], SHOP: [ANY_IPV4_ADDRESS]}, ("::", ANY_IPV4_ADDRESS))
    assert names_at(separate, address) == {SHOP}
    assert not names_at(separate, FLOATING)


@pytest.mark.parametrize(("address", "expected"), [("127.0.0.1", True), (EXTERNAL, False), (FLOATING, False)])
def test_check_may_name_an_address_that_the_sites_have_left(address: str, expected: bool) -> None:
    host = locate({SHOP: [EXTERNAL]}, (ANY_IPV4_ADDRESS,))
    assert host.get_sites_at(ProbeTarget(host=address, port=443)).is_without_tls_site is expected


def test_site_is_required_at_a_taken_address_only_if_clients_have_no_other(local_addresses: set[str]) -> None:
    layout = {SHOP: ["*"], "other.test": [EXTERNAL]}
    assert SHOP in names_at(locate(layout), EXTERNAL)
    local_addresses.add(FLOATING)
    assert SHOP not in names_at(locate(layout), EXTERNAL)
    assert SHOP not in names_at(locate(layout | {SHOP: ["*", FLOATING]}), EXTERNAL)


@pytest.mark.parametrize(
    ("name", "addresses", "leaf", "expected"),
    [
        (SHOP, [], WILDCARD, {GapKind.UNVERIFIED}),
        (SHOP, [FLOATING], WILDCARD, {GapKind.UNVERIFIED}),
        (SHOP, [FLOATING, EXTERNAL], WILDCARD, {GapKind.NOTE}),
        (PATTERN, ["*"], WILDCARD, {GapKind.NOTE}),
        (PATTERN, ["*"], named("*.example.test", not_after=NOW), {GapKind.REFUSED}),
        (PATTERN, ["*"], named("*.example.test"), {GapKind.UNVERIFIED}),
        (PATTERN, ["*"], named("other.test"), {GapKind.UNVERIFIED}),
        ("shop.*", ["*"], WILDCARD, {GapKind.NOTE}),
        ("shop.*", ["*"], named("other.test"), {GapKind.UNVERIFIED}),
        ("shop.*", ["*"], named(SHOP, not_after=NOW), {GapKind.REFUSED}),
        ("shop.*", ["*"], named("shop.other.test"), set()),
        (r"~^.+\.dev\.example\.test$", ["*"], named("*.dev.example.test"), set()),
    ],
)
def test_site_that_cannot_be_probed(name, addresses, leaf, expected) -> None:
    installed = InstalledCertificateIndex({"ours": WILDCARD}, {}, NOW)
    assert {
        gap.kind for gap in find_gaps_in_configurations(locate({name: addresses}, leaf=leaf), installed)
    } == expected


@pytest.mark.parametrize(
    ("own", "other", "skipped"),
    [
        ([ANY_IPV4_ADDRESS], [ANY_IPV4_ADDRESS, "::"], ["[::]"]),
        (["127.0.0.1"], [EXTERNAL], [EXTERNAL]),
        ([ANY_IPV4_ADDRESS], [ANY_IPV4_ADDRESS], []),
        ([ANY_IPV4_ADDRESS, "::"], ["::"], []),
    ],
)
def test_address_with_only_other_sites_is_listed_without_an_alarm(own, other, skipped) -> None:
    host = locate({SHOP: own, "other.test": other}, ("::", ANY_IPV4_ADDRESS))
    gaps = find_gaps_in_configurations(host, InstalledCertificateIndex({"ours": WILDCARD}, {}, NOW))
    for gap, address in zip(gaps, skipped, strict=True):
        assert gap.kind is GapKind.NOTE
        assert f"{SHOP} on port 443 of {address}" in gap.message


async def verify(
    monkeypatch: pytest.MonkeyPatch, host: sites.HostSites, leaves_by_address, installed=WILDCARD
) -> TlsProbeResult:
    """Return the result for a certificate on a host that serves one certificate at each address."""

    async def fetch(target: ProbeTarget, _name: str):
        return leaves_by_address[target.host]

    monkeypatch.setattr(services, "find_tcp_listeners", list)
    monkeypatch.setattr(services, "locate_sites", lambda *_: host)
    monkeypatch.setattr(services, "has_been_reloaded", lambda _: False)
    monkeypatch.setattr(sampling, "fetch_served_certificate", fetch)
    prober = services.LocalServiceProber()
    observations = await prober.probe_services(InstalledCertificateIndex({"ours": installed}, {}, NOW))
    return await combine_observations_into_result(
        observations.get("ours", ()), installed, NOW, prober.gaps.get("ours", ())
    )


@pytest.mark.parametrize(
    ("other_site", "answer", "served_there", "problem"),
    [
        ("::", EXTERNAL_IPV6, PLACEHOLDER, f"clients connect to {EXTERNAL_IPV6}"),
        ("::", EXTERNAL_IPV6, WILDCARD, ""),
        ("::", "2001:db8::2", PLACEHOLDER, ""),
        ("::", socket.EAI_NONAME, PLACEHOLDER, ""),
        ("::", socket.EAI_AGAIN, PLACEHOLDER, "check this host's resolver"),
        ("::1", socket.EAI_NODATA, PLACEHOLDER, ""),
        (FLOATING, FLOATING, PLACEHOLDER, f"clients connect to {FLOATING}"),
        (FLOATING, EXTERNAL, PLACEHOLDER, ""),
    ],
)
async def test_name_must_work_where_it_resolves(
    monkeypatch, local_addresses, other_site, answer, served_there, problem
) -> None:
    async def resolve(name, _port, family, kind):
        assert (name, family) == (SHOP, socket.AF_INET6 if ":" in other_site else socket.AF_INET)
        if isinstance(answer, int):
            raise socket.gaierror(answer, "no address")
        return [(family, kind, 0, "", (answer, 0))]

    monkeypatch.setattr(trio.socket, "getaddrinfo", resolve)
    local_addresses.update({EXTERNAL_IPV6, FLOATING})
    host = locate({SHOP: [ANY_IPV4_ADDRESS], "other.test": [other_site]}, ("::", ANY_IPV4_ADDRESS))
    result = await verify(monkeypatch, host, {"127.0.0.1": WILDCARD, "::1": served_there, FLOATING: served_there})
    assert (result.ok, result.unverified) == (not problem, answer == socket.EAI_AGAIN)
    assert problem in result.message


@pytest.mark.parametrize(
    ("removed_answer", "remaining_answer", "is_fault"),
    [
        (socket.EAI_NONAME, PUBLIC, False),
        (PUBLIC, PUBLIC, True),
        (socket.EAI_AGAIN, PUBLIC, True),
        (socket.EAI_NONAME, socket.EAI_NONAME, True),
        (socket.EAI_NONAME, "10.0.0.1", False),
        (socket.EAI_NONAME, "127.0.0.1", True),
    ],
)
async def test_removed_name_is_no_fault_after_it_has_left_dns(
    monkeypatch, removed_answer, remaining_answer, is_fault
) -> None:
    async def resolve(name, _port, family, kind):
        answer = remaining_answer if name == SHOP else removed_answer
        if isinstance(answer, int):
            raise socket.gaierror(answer, "no address")
        return [(family, kind, 0, "", (answer, 0))]

    monkeypatch.setattr(trio.socket, "getaddrinfo", resolve)
    monkeypatch.setattr(InstalledCertificateIndex, "find_responsible_certificates", lambda *_: ["ours"])
    host = locate({SHOP: [ANY_IPV4_ADDRESS], "retired.test": [ANY_IPV4_ADDRESS]}, (ANY_IPV4_ADDRESS,))
    result = await verify(monkeypatch, host, {"127.0.0.1": WILDCARD})
    assert [fault.code for fault in result.faults] == (["name_removed"] if is_fault else [])
    assert result.verified_sites == (f"{SHOP}:443",)


@pytest.mark.parametrize("addresses", [[], [FLOATING]])
async def test_advice_for_an_unreachable_site_gets_the_site_verified(monkeypatch, addresses: list[str]) -> None:
    served = {"127.0.0.1": WILDCARD, "::1": WILDCARD}
    result = await verify(monkeypatch, locate({SHOP: addresses}), served)
    assert result.unverified
    assert "add a TLS port on 127.0.0.1" in result.message
    assert (await verify(monkeypatch, locate({SHOP: [*addresses, "127.0.0.1"]}), served)).ok


@pytest.mark.parametrize(
    ("global_line", "default_line", "is_named"),
    [(f"ServerName {SHOP}", "", True), ("", "", True), ("", "ServerName other.test", False)],
)
async def test_advice_names_the_default_site_of_apache(
    monkeypatch, tmp_path, global_line, default_line, is_named
) -> None:
    site = "<VirtualHost *:443>\nSSLEngine on\nSSLCertificateFile {}\n{}\n</VirtualHost>\n"
    (tmp_path / "default-ssl").write_text(site.format("/placeholder", default_line))
    (tmp_path / "main").write_text(f"{global_line}\nInclude default-ssl\n" + site.format("/ours", f"ServerName {SHOP}"))
    files = ConfigFiles(tmp_path)
    config = WebServerConfig(
        files=files,
        sites=read_apache_sites(files, Path("/main"), server_root=Path("/")).tls,
        leaves={Path("/placeholder"): PLACEHOLDER, Path("/ours"): WILDCARD},
    )
    listener = TcpListener(NGINX, "apache2", "::1", 443, frozenset(), bound_address="::")
    result = await verify(monkeypatch, sites.locate_sites([listener], {listener: config}), {"::1": PLACEHOLDER})
    assert result.is_failure
    assert ("/default-ssl has no ServerName" in result.message) is is_named


async def test_advice_for_haproxy_mentions_names_that_are_only_for_http(monkeypatch) -> None:
    listener = TcpListener(NGINX, "haproxy", "::1", 443, frozenset())
    host = sites.HostSites({listener: sites.PortSites(has_tls=True, names={SHOP})})
    result = await verify(monkeypatch, host, {"::1": PLACEHOLDER})
    assert "move its rules to a frontend without TLS" in result.message


@pytest.mark.parametrize(("server_name", "expected"), [(SHOP, [SHOP]), ("_", [SHOP, "www.example.test"])])
async def test_name_that_only_reaches_another_site_is_no_verified_site(monkeypatch, server_name, expected) -> None:
    leaf = named(SHOP, "www.example.test", issuer="CA")
    monkeypatch.setattr(sites, "is_catch_all", lambda _: server_name == "_")
    host = locate({server_name: [ANY_IPV4_ADDRESS]}, (ANY_IPV4_ADDRESS,), leaf)
    result = await verify(monkeypatch, host, {"127.0.0.1": leaf}, leaf)
    assert result.verified_sites == tuple(f"{name}:443" for name in expected)
