"""Tests the shipped DNS plugins: their location, their environment and their self-description."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.plugin_runner import SHIPPED_PLUGIN_INTERPRETER, locate_shipped_plugin
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.sources.base import get_http_plugin_variables
from acme_manager.server.dns.sources.shipped import read_shipped_plugin_variables
from acme_manager.shipped_plugin import SHIPPED, Shipped
from tests.integration.dns.shipped import shipped_source

PDNS = {"PDNS_API_URL": "http://127.0.0.1:8081", "PDNS_API_KEY": "the key"}
BY_NAME = {entry.name: entry for entry in SHIPPED}


@pytest.mark.exhaustive
@pytest.mark.parametrize("shipped", SHIPPED, ids=lambda entry: entry.name)
def test_plugin_description_matches_server_table(shipped: Shipped) -> None:
    command = [sys.executable, "-I", str(locate_shipped_plugin(shipped.name)), "describe"]
    described = json.loads(subprocess.run(command, env={}, capture_output=True, check=True).stdout)
    assert (described["version"], described["name"], described["summary"]) == (1, shipped.name, shipped.summary)
    assert described["required"] == list(shipped.required)
    assert sorted(described["required"] + described["optional"]) == sorted(shipped.variables)
    assert described["timing"] == {"timeout": shipped.propagation_timeout, "interval": 2}
    assert set(shipped.one_of) <= set(shipped.optional)


@pytest.mark.exhaustive
def test_plugin_finds_shared_modules_outside_the_virtualenv() -> None:
    """This happens with `pip install --user`, or if the server's module path is set at startup."""
    bare = Path(sys.base_prefix) / "bin/python3"
    command = [bare, *SHIPPED_PLUGIN_INTERPRETER[1:], locate_shipped_plugin("pdns"), "describe"]
    assert b'"name": "pdns"' in subprocess.run(command, env={}, capture_output=True, check=True).stdout


def test_a_plugin_gets_its_own_variables_and_no_others(tmp_path: Path) -> None:
    (tmp_path / "key").write_text("the key\n")
    mine = {"PDNS_API_URL": "http://127.0.0.1:8081", "PDNS_API_KEY_FILE": str(tmp_path / "key"), "PDNS_TTL": "60"}
    others = {"HOME": "/root", "VAULT_TOKEN": "secret", "CLOUDFLARE_API_KEY": "secret", "PDNS_SERVER_NAME": ""}
    env, timing = read_shipped_plugin_variables(BY_NAME["pdns"], {**mine, **others, "https_proxy": "http://proxy:3128"})
    assert env == {**mine, "https_proxy": "http://proxy:3128"}
    assert (timing.timeout, timing.interval) == (120, 2)


@pytest.mark.parametrize(
    ("set_", "expected"),
    [
        ({"ALL_PROXY": "a"}, {"http_proxy": "a", "https_proxy": "a"}),
        ({"all_proxy": "a", "ALL_PROXY": "b", "HTTPS_PROXY": "c"}, {"http_proxy": "a", "HTTPS_PROXY": "c"}),
        (
            {"ALL_PROXY": "a", "NO_PROXY": "d", "http_proxy": "b", "https_proxy": "c"},
            {"http_proxy": "b", "https_proxy": "c", "NO_PROXY": "d"},
        ),
    ],
)
def test_all_proxy_is_expanded_to_http_and_https_proxy(set_: dict[str, str], expected: dict[str, str]) -> None:
    assert get_http_plugin_variables(set_) == expected


def test_propagation_timing_is_read_from_lego_variables() -> None:
    _, timing = read_shipped_plugin_variables(
        BY_NAME["pdns"], {**PDNS, "PDNS_PROPAGATION_TIMEOUT": "300", "PDNS_POLLING_INTERVAL": "5"}
    )
    assert (timing.timeout, timing.interval) == (300, 5)


def test_all_invalid_variables_are_reported_together() -> None:
    environ = {"PDNS_API_KEY_FILE": "/nowhere", "PDNS_SERVER": "x", "PDNS_POLLING_INTERVAL": "often"}
    with pytest.raises(ConfigInvalid) as caught:
        read_shipped_plugin_variables(BY_NAME["pdns"], environ)
    assert [entry.where for entry in caught.value.validation_errors] == [
        "PDNS_API_URL",
        "PDNS_API_KEY_FILE",
        "PDNS_SERVER",
        "PDNS_POLLING_INTERVAL",
    ]


def test_variable_without_effect_is_accepted() -> None:
    read_shipped_plugin_variables(BY_NAME["exec"], {"EXEC_PATH": "/bin/true", "EXEC_SEQUENCE_INTERVAL": "60"})


def test_cloudflare_wants_a_token_or_a_key() -> None:
    with pytest.raises(
        ConfigInvalid,
        match=r"CLOUDFLARE_DNS_API_TOKEN: is not set in the server's environment .* Alternatives: .*CF_API_KEY",
    ):
        read_shipped_plugin_variables(BY_NAME["cloudflare"], {"CLOUDFLARE_EMAIL": "ops@example.org"})
    with pytest.raises(ConfigInvalid, match=r"CF_API_TOKEN: .*did you mean CF_DNS_API_TOKEN\?"):
        read_shipped_plugin_variables(BY_NAME["cloudflare"], {"CF_API_TOKEN": "x"})
    for name in BY_NAME["cloudflare"].one_of:
        read_shipped_plugin_variables(BY_NAME["cloudflare"], {name: "x"})


def test_created_provider_has_own_variables_checksum_and_interpreter() -> None:
    source = shipped_source()
    lookup = DnsLookup(DnsConfig())
    assert source.create_provider("no-such-provider", PDNS, lookup) is None
    provider = source.create_provider("pdns", {**PDNS, "OTHER": "x"}, lookup)
    assert isinstance(provider, PluginDnsProvider)
    assert provider.plugin.env == PDNS
    assert len(provider.plugin.checksum) == 64
    assert provider.interpreter == SHIPPED_PLUGIN_INTERPRETER


def test_both_of_legos_names_for_acme_dns_are_known() -> None:
    assert {entry.name for entry in shipped_source().list_providers()} == {*BY_NAME, "acme-dns"}


def test_a_plugin_that_an_installation_lacks_is_named() -> None:
    with pytest.raises(FileNotFoundError, match=r"the plugin .*_plugins/none is missing; reinstall acme-manager"):
        locate_shipped_plugin("none")


def test_every_dns_plugin_is_in_the_server_table() -> None:
    programs = {path.name for path in locate_shipped_plugin("pdns").parent.iterdir() if path.is_file()}
    bridges = {"acmesh", "lego", "lexicon"}
    assert programs - bridges == BY_NAME.keys(), "add the plugin to SHIPPED"
