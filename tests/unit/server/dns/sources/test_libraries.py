"""Tests which source provides a DNS provider, with and without the extras, and the provider listings."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
from structlog.testing import capture_logs

from acme_manager.common.build import format_install_command
from acme_manager.common.config.model import DnsConfig, DnsZone
from acme_manager.common.errors import ConfigInvalid, InvalidRequest
from acme_manager.server.cli import dns_commands
from acme_manager.server.dns import registry as dns_registry
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.providers import ProviderSupportTier
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.rfc2136 import Rfc2136DnsProvider
from acme_manager.server.dns.sources.lexicon import load_lexicon_providers
from tests.fakes.zones import ServedLookup
from tests.unit.server.dns.sources.helpers import build_registry

DOCS = Path(__file__).parents[5] / "docs"
LOOKUP = DnsLookup(DnsConfig(resolvers=(("127.0.0.1", 9),)))
DO = {"DO_AUTH_TOKEN": "t", "VAULT_TOKEN": "secret", "https_proxy": "http://proxy:3128"}


def env_of(sources: DnsProviderRegistry, name: str, environ: dict[str, str]) -> dict[str, str]:
    provider = sources.create_provider(name, environ, LOOKUP)
    assert isinstance(provider, PluginDnsProvider)
    return dict(provider.plugin.env)


def test_lego_is_asked_first_and_lexicon_where_lego_is_not_installed() -> None:
    shared = {"https_proxy": "http://proxy:3128"}
    with_lego = env_of(build_registry(lego=True, lexicon=True), "digitalocean", DO)
    assert with_lego == {
        "DO_AUTH_TOKEN": "t",
        "LEGO_PROVIDER": "digitalocean",
        **shared,
    }
    without = env_of(build_registry(lego=False, lexicon=True), "digitalocean", DO)
    assert without == {
        "LEXICON_PROVIDER": "digitalocean",
        "LEXICON_DIGITALOCEAN_AUTH_TOKEN": "t",
        "LEXICON_TTL": "30",
        **shared,
    }


def test_shipped_plugins_take_precedence_over_libraries() -> None:
    provider = build_registry(lego=True, lexicon=True).create_provider(
        "pdns", {"PDNS_API_URL": "http://127.0.0.1", "PDNS_API_KEY": "k"}, LOOKUP
    )
    assert isinstance(provider, PluginDnsProvider)
    assert provider.plugin.name == "pdns"


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("ovh", r"lego provides it: .*pip'? install -r .*/lego\.lock'?$"),
        ("hover", r"does not exist; lexicon provides it"),
        ("digitalocaen", "did you mean 'digitalocean'"),
    ],
)
def test_unknown_provider_error_suggests_extra_or_closest_name(name: str, error: str) -> None:
    with pytest.raises(InvalidRequest, match=error):
        build_registry(lego=False, lexicon=False).create_provider(name, {}, LOOKUP)


def test_quoted_variable_values_are_reported() -> None:
    """The quotes are also reported instead of a parse error that they cause."""
    sources = build_registry(lego=True, lexicon=False)
    warnings = sources.find_suspicious_variables("digitalocean", {"DO_AUTH_TOKEN": '"t"', "OTHER": '"x"'})
    assert [entry.where for entry in warnings] == ["DO_AUTH_TOKEN"]
    with pytest.raises(ConfigInvalid, match="DO_POLLING_INTERVAL: is in quotes"):
        sources.create_provider("digitalocean", {**DO, "DO_POLLING_INTERVAL": "'5'"}, LOOKUP)


def test_session_and_removal_flags_follow_provider_table() -> None:
    sources = build_registry(lego=True, lexicon=False)
    held = sources.create_provider("digitalocean", DO, LOOKUP)
    plain = sources.create_provider("netcup", {}, LOOKUP)
    assert isinstance(held, PluginDnsProvider)
    assert isinstance(plain, PluginDnsProvider)
    assert held.sessions is not None
    assert plain.sessions is None
    assert not plain.removes_all_values
    vultr = sources.create_provider("vultr", {"VULTR_API_KEY": "k"}, LOOKUP)
    assert isinstance(vultr, PluginDnsProvider)
    assert vultr.removes_all_values
    small = sources.create_provider("duckdns", {"DUCKDNS_TOKEN": "t"}, LOOKUP)
    assert isinstance(small, PluginDnsProvider)
    assert [(entry.max_values_per_name, entry.removes_all_values) for entry in (vultr, small)] == [(0, True), (1, True)]


async def test_lego_uses_the_servers_resolvers_for_zone_detection() -> None:
    public_config = DnsConfig(resolvers=(("127.0.0.1", 53),))
    own = {"example.test": DnsZone(name="example.test", resolvers=(("192.0.2.53", 53),))}
    challenge = "_acme-challenge.www.example.test"
    target = "www.example.test"
    for config, name, resolver in (
        (public_config, challenge, "127.0.0.1:53"),  # the address of the zone's server, as in tests/fakes/zones.py
        (attrs.evolve(public_config, authoritative_port=5353), challenge, "127.0.0.1:5353"),
        (attrs.evolve(public_config, zones=own, ask_authoritative=False), challenge, "192.0.2.53:53"),
        (attrs.evolve(public_config, zones=own), target, "192.0.2.53:53"),
    ):
        provider = build_registry(lego=True, lexicon=False).create_provider(
            "netcup", {}, ServedLookup({"example.test": ""}, config)
        )
        assert isinstance(provider, PluginDnsProvider)
        assert provider.get_extra_variables is not None
        assert await provider.get_extra_variables(name) == {"ACME_MANAGER_DNS_RESOLVERS": resolver}


def test_documented_numbers_match_the_tables() -> None:
    lego = set(load_lego_providers().values())
    lexicon = {entry.name for entry in load_lexicon_providers().values()}
    shared = lexicon & {entry.name for entry in lego}
    text = (DOCS / "reference/dns-providers.md").read_text()
    assert f"{len(lego)} providers" in text
    assert f"up to {len(shared)} of lego's providers" in text
    assert f"the {len(lexicon - shared)} providers that lego lacks" in text
    assert f"- {sum(entry.needs_session for entry in lego)} of lego's providers can remove" in text


def test_provider_listing_shows_required_extra_without_duplicates() -> None:
    listed = list(build_registry(lego=False, lexicon=True).list_providers())
    by_name = {entry.name: entry for entry in listed}
    assert (by_name["digitalocean"].source, by_name["digitalocean"].extra) == ("lexicon", "")
    assert (by_name["abion"].source, by_name["abion"].extra) == ("lego", "lego")
    lines = list(dns_commands.format_provider_table(listed))
    assert any(line.startswith("abion ") and line.endswith("requires lego") for line in lines)
    assert lines[-1] == f"To add lego: {format_install_command('lego')}"
    mapped = sum(entry.tier is ProviderSupportTier.MAPPED and not entry.same_as for entry in listed)
    assert any(f"{mapped} mapped" in line for line in lines)


def test_updates_with_gss_tsig_are_left_to_lego(monkeypatch: pytest.MonkeyPatch) -> None:
    sources = build_registry(lego=True, lexicon=False)
    plain = {"DNSUPDATE_NAMESERVER": "192.0.2.1"}
    gss = {**plain, "DNSUPDATE_TSIG_GSS_REALM": "CORP.EXAMPLE", "DNSUPDATE_TSIG_GSS_USERNAME": "acme"}
    assert isinstance(sources.create_provider("dnsupdate", plain, LOOKUP), Rfc2136DnsProvider)
    assert isinstance(sources.create_provider("dnsupdate", gss, LOOKUP), PluginDnsProvider)
    assert list(sources.find_suspicious_variables("dnsupdate", gss)) == []
    monkeypatch.setattr(dns_registry, "find_spec", lambda _: None)
    monkeypatch.setattr("acme_manager.server.dns.sources.builtin.find_spec", lambda _: None)
    (warning,) = sources.find_suspicious_variables("dnsupdate", gss)
    assert "updates are not signed" in warning.message
    assert isinstance(sources.create_provider("dnsupdate", gss, LOOKUP), Rfc2136DnsProvider)


def test_server_without_lego_is_told_once_what_to_install() -> None:
    sources = build_registry(lego=False, lexicon=True)
    with capture_logs() as log:
        for name in ("digitalocean", "hover", "digitalocean"):
            sources.create_provider(name, DO | {"LEXICON_HOVER_AUTH_USERNAME": "u"}, LOOKUP)
    (warning,) = (entry for entry in log if entry["log_level"] == "warning")
    assert format_install_command("lego") in warning["reason"]


def test_route53_requires_lego_if_lexicon_lacks_its_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.dns.sources.lexicon.find_spec", lambda _: None)
    providers = build_registry(lego=False, lexicon=True).list_providers()
    assert [provider.extra for provider in providers if provider.name == "route53"] == ["lego"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "variables", "correction"),
    [
        ("euserv", {"EUSERV_EMAIL": "e", "EUSERV_PASSWORD": "p"}, {"EUSERV_ORDER_ID": "1"}),
        ("dnsimple", {"DNSIMPLE_OAUTH_TOKEN": "dnsimple_u_1"}, {"DNSIMPLE_OAUTH_TOKEN": "dnsimple_a_1"}),
        ("hetzner", {"HETZNER_API_KEY": "t" * 64}, {"HETZNER_API_TOKEN": "t" * 64}),
        ("gandiv5", {"GANDIV5_PERSONAL_ACCESS_TOKEN": "k" * 24}, {"GANDIV5_PERSONAL_ACCESS_TOKEN": "t" * 40}),
    ],
)
def test_credentials_that_lego_cannot_use_stay_with_lexicon(name, variables, correction) -> None:
    sources = build_registry(lego=True, lexicon=True)
    assert "LEXICON_PROVIDER" in env_of(sources, name, variables)
    (warning,) = sources.find_lexicon_warnings(name, variables, LOOKUP)
    assert next(iter(correction)) in warning.message
    assert "LEGO_PROVIDER" in env_of(sources, name, variables | correction)
    assert "LEGO_PROVIDER" in env_of(build_registry(lego=True, lexicon=False), name, variables)


@pytest.mark.parametrize(
    ("name", "variables", "corrections"),
    [
        ("godaddy", {"GODADDY_TTL": "120", "GODADDY_API_KEY": "k\n"}, {"GODADDY_TTL": "600", "GODADDY_API_KEY": "k"}),
        ("godaddy", {"GODADDY_TTL": "soon"}, {"GODADDY_TTL": "600"}),
        ("godaddy", {"GODADDY_TTL": "900"}, {}),
        ("route53", {}, {"AWS_DEFAULT_REGION": "us-east-1"}),
        ("route53", {"AWS_REGION": "cn-north-1"}, {}),
    ],
)
async def test_lego_gets_corrections_of_values_that_lexicon_accepted(
    name, variables, corrections, monkeypatch, tmp_path
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    sources = build_registry(lego=True, lexicon=True)
    provider = sources.create_provider(name, variables, LOOKUP)
    assert isinstance(provider, PluginDnsProvider)
    assert provider.get_extra_variables is not None
    assert await provider.get_extra_variables("a.test") == corrections | {"ACME_MANAGER_DNS_RESOLVERS": "127.0.0.1:9"}
    warnings = sources.find_suspicious_variables(name, variables)
    assert {warning.where for warning in warnings} == corrections.keys() & {"GODADDY_TTL"}
