"""At which addresses sites are verified, and what a site that can't be probed means."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.verification import sites
from acme_manager.agent.verification.coverage import GapKind, find_gaps_in_configurations
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.listeners import TcpListener
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.tls_probe.target import ProbeTarget
from acme_manager.web_config.files import ConfigFiles
from acme_manager.web_config.model import ANY_IPV4_ADDRESS, Directive, Site, SiteAddress
from tests.unit.agent.verification.samples import NGINX, NOW, SHOP, WILDCARD, named

EXTERNAL = "192.0.2.1"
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
        (PATTERN, ["*"], named("*.example.test", ends=NOW), {GapKind.REFUSED}),
        (PATTERN, ["*"], named("*.example.test"), {GapKind.UNVERIFIED}),
        (PATTERN, ["*"], named("other.test"), {GapKind.UNVERIFIED}),
        ("shop.*", ["*"], WILDCARD, {GapKind.NOTE}),
        ("shop.*", ["*"], named("other.test"), {GapKind.UNVERIFIED}),
        ("shop.*", ["*"], named(SHOP, ends=NOW), {GapKind.REFUSED}),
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
