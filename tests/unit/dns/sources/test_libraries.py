"""Which source a name leads to, with and without the extras; and the lists that people see."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest

from acme_manager.build import how_to_add
from acme_manager.cli import dns_commands
from acme_manager.config.model import DnsConfig, DnsZone
from acme_manager.dns import registry as dns_registry
from acme_manager.dns.lego_providers import lego_providers
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.plugin import PluginProvider
from acme_manager.dns.providers import Tier
from acme_manager.dns.registry import Registry
from acme_manager.dns.rfc2136 import Rfc2136
from acme_manager.dns.sources.builtin import BuiltIn
from acme_manager.dns.sources.lego import LegoSource
from acme_manager.dns.sources.lexicon import LexiconSource, lexicon_providers
from acme_manager.dns.sources.shipped import ShippedSource
from acme_manager.errors import ConfigInvalid, InvalidRequest
from tests.fakes.zones import ServedLookup
from tests.integration.dns.shipped import runner

DOCS = Path(__file__).parents[4] / "docs"
LOOKUP = Lookup(DnsConfig(resolvers=(("127.0.0.1", 9),)))
DO = {"DO_AUTH_TOKEN": "t", "VAULT_TOKEN": "secret", "https_proxy": "http://proxy:3128"}


def registry(*, lego: bool, lexicon: bool) -> Registry:
    shared = runner()
    libraries = (LegoSource(shared, installed=lego), LexiconSource(shared, installed=lexicon))
    return Registry((BuiltIn(), ShippedSource(shared), *libraries))


def env_of(sources: Registry, name: str, environ: dict[str, str]) -> dict[str, str]:
    provider = sources.provider(name, environ, LOOKUP)
    assert isinstance(provider, PluginProvider)
    return dict(provider.plugin.env)


def test_lego_is_asked_first_and_lexicon_where_lego_is_not_installed() -> None:
    shared = {"https_proxy": "http://proxy:3128"}
    with_lego = env_of(registry(lego=True, lexicon=True), "digitalocean", DO)
    assert with_lego == {
        "DO_AUTH_TOKEN": "t",
        "LEGO_PROVIDER": "digitalocean",
        **shared,
    }
    without = env_of(registry(lego=False, lexicon=True), "digitalocean", DO)
    assert without == {
        "LEXICON_PROVIDER": "digitalocean",
        "LEXICON_DIGITALOCEAN_AUTH_TOKEN": "t",
        **shared,
    }


def test_what_comes_with_us_is_preferred_to_the_libraries() -> None:
    provider = registry(lego=True, lexicon=True).provider(
        "pdns", {"PDNS_API_URL": "http://127.0.0.1", "PDNS_API_KEY": "k"}, LOOKUP
    )
    assert isinstance(provider, PluginProvider)
    assert provider.plugin.name == "pdns"


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("ovh", r"lego provides it: .*pip'? install -r .*/lego\.lock'?; or lexicon provides it: .*/lexicon\.lock"),
        ("hover", r"does not exist; lexicon provides it"),
        ("digitalocaen", "did you mean 'digitalocean'"),
    ],
)
def test_an_unknown_name_is_answered_with_the_extra_that_has_it_or_the_nearest(name: str, error: str) -> None:
    with pytest.raises(InvalidRequest, match=error):
        registry(lego=False, lexicon=False).provider(name, {}, LOOKUP)


def test_quotes_that_a_container_engine_has_kept_are_named() -> None:
    """Also in the place of an error that follows from them."""
    sources = registry(lego=True, lexicon=False)
    doubts = sources.doubts("digitalocean", {"DO_AUTH_TOKEN": '"t"', "OTHER": '"x"'})
    assert [one.where for one in doubts] == ["DO_AUTH_TOKEN"]
    with pytest.raises(ConfigInvalid, match="DO_POLLING_INTERVAL: is in quotes"):
        sources.provider("digitalocean", {**DO, "DO_POLLING_INTERVAL": "'5'"}, LOOKUP)


def test_a_provider_whose_records_go_with_their_process_is_held() -> None:
    sources = registry(lego=True, lexicon=False)
    held = sources.provider("digitalocean", DO, LOOKUP)
    plain = sources.provider("netcup", {}, LOOKUP)
    assert isinstance(held, PluginProvider)
    assert isinstance(plain, PluginProvider)
    assert held.sessions is not None
    assert plain.sessions is None
    assert not plain.sweeps
    vultr = sources.provider("vultr", {"VULTR_API_KEY": "k"}, LOOKUP)
    assert isinstance(vultr, PluginProvider)
    assert vultr.sweeps
    small = sources.provider("duckdns", {"DUCKDNS_TOKEN": "t"}, LOOKUP)
    assert isinstance(small, PluginProvider)
    assert [(one.keeps, one.sweeps) for one in (vultr, small)] == [(0, True), (1, True)]


async def test_lego_asks_for_zones_whom_we_ask() -> None:
    world = DnsConfig(resolvers=(("127.0.0.1", 53),))
    own = {"example.test": DnsZone(name="example.test", resolvers=(("192.0.2.53", 53),))}
    challenge, target = "_acme-challenge.www.example.test", "www.example.test"
    for config, name, asked in (
        (world, challenge, "127.0.0.1:53"),  # the address of the zone's server, as in tests/fakes/zones.py
        (attrs.evolve(world, authoritative_port=5353), challenge, "127.0.0.1:5353"),
        (attrs.evolve(world, zones=own, ask_authoritative=False), challenge, "192.0.2.53:53"),
        (attrs.evolve(world, zones=own), target, "192.0.2.53:53"),
    ):
        provider = registry(lego=True, lexicon=False).provider("netcup", {}, ServedLookup({"example.test": ""}, config))
        assert isinstance(provider, PluginProvider)
        assert provider.variables_for is not None
        assert await provider.variables_for(name) == {"ACME_MANAGER_DNS_RESOLVERS": asked}


def test_the_numbers_in_the_documentation_are_those_of_the_tables() -> None:
    lego = set(lego_providers().values())
    lexicon = {one.name for one in lexicon_providers().values()}
    shared = lexicon & {one.name for one in lego}
    text = (DOCS / "reference/dns-providers.md").read_text()
    assert f"{len(lego)} providers" in text
    assert (
        f"{len(shared)} of lego's names, and {sum(not one.options for one in lexicon_providers().values())} more"
        in text
    )
    assert f"- {sum(one.in_memory for one in lego)} of lego's providers can remove" in text


def test_a_provider_that_needs_an_extra_says_so_and_counts_once() -> None:
    listed = list(registry(lego=False, lexicon=True).providers())
    by_name = {one.name: one for one in listed}
    assert (by_name["digitalocean"].source, by_name["digitalocean"].extra) == ("lexicon", "")
    assert (by_name["abion"].source, by_name["abion"].extra) == ("lego", "lego")
    lines = list(dns_commands.lines(listed))
    assert any(line.startswith("abion ") and line.endswith("requires lego") for line in lines)
    assert lines[-1] == f"To add lego: {how_to_add('lego')}"
    mapped = sum(one.tier is Tier.MAPPED and not one.same_as for one in listed)
    assert any(f"{mapped} mapped" in line for line in lines)


def test_updates_with_gss_tsig_are_left_to_lego(monkeypatch: pytest.MonkeyPatch) -> None:
    sources, plain = registry(lego=True, lexicon=False), {"DNSUPDATE_NAMESERVER": "192.0.2.1"}
    gss = {**plain, "DNSUPDATE_TSIG_GSS_REALM": "CORP.EXAMPLE", "DNSUPDATE_TSIG_GSS_USERNAME": "acme"}
    assert isinstance(sources.provider("dnsupdate", plain, LOOKUP), Rfc2136)
    assert isinstance(sources.provider("dnsupdate", gss, LOOKUP), PluginProvider)
    assert list(sources.doubts("dnsupdate", gss)) == []
    monkeypatch.setattr(dns_registry, "find_spec", lambda _: None)
    monkeypatch.setattr("acme_manager.dns.sources.builtin.find_spec", lambda _: None)
    (doubt,) = sources.doubts("dnsupdate", gss)
    assert "updates are not signed" in doubt.message
    assert isinstance(sources.provider("dnsupdate", gss, LOOKUP), Rfc2136)
