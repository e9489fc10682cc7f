"""`--dns.check` with the configuration that a server would have."""

from __future__ import annotations

import re
from pathlib import Path

import attrs
import pytest

from acme_manager.common.config import dotenv
from acme_manager.common.config.model import CommonConfig, Config, DnsZone, Flags, VaultConfig
from acme_manager.common.errors import ConfigInvalid, DnsFailed, InvalidRequest
from acme_manager.server.cli.dns_commands import check_provider, parse_provider_and_domain
from scripts.support.markdown_pages import blocks
from tests.integration.dns.servers import config as dns_config
from tests.integration.dns.servers import environ
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer

VAULT = VaultConfig(
    url="https://vault.example",
    role_id="r",
    secret_id="s",
    secret_engine="kv",
    certificate_prefix="certificates",
    token_prefix="tokens",
)


def configured(server: DnsServer, **more: str) -> Config:
    variables = {**environ(server), **more}
    return Config(common=CommonConfig(), issuers={}, vault=VAULT, dns=dns_config(server), environ=variables)


async def test_check_reports_record_location_propagation_and_removal(bind_server: DnsServer) -> None:
    lines: list[str] = []
    await check_provider(configured(bind_server), Flags(), "rfc2136:one.example.test", lines.append)
    steps = [line.partition(" s  ")[2] for line in lines]
    at = f"({bind_server.address}:{bind_server.port})"
    assert steps[0] == "the record for one.example.test belongs at one.auth.test in the zone auth.test"
    assert steps[1].startswith("written by rfc2136: one.auth.test TXT ")
    assert steps[2:] == [
        f"ns.auth.test {at} shows the record",
        "all queried servers show the record",
        "removed",
    ]
    assert await bind_server.txt("one.auth.test") == set()


async def test_no_server_is_asked_about_the_record_of_a_zone_with_a_wait(bind_server: DnsServer) -> None:
    lines: list[str] = []
    config = configured(bind_server)
    zones = {"example.test": DnsZone(name="example.test", wait=0.1)}
    config = attrs.evolve(config, dns=attrs.evolve(config.dns, zones=zones))
    await check_provider(config, Flags(), "rfc2136:www.example.test", lines.append)
    assert [line.partition(" s  ")[2] for line in lines[2:]] == [
        "propagation is not checked, as configured",
        "removal requested; the result is not checked for this zone or provider",
    ]


async def test_documented_bind_setup_works(tmp_path: Path) -> None:
    named_conf, variables = (block.text for block in blocks("docs/certificates/dns-01.md") if block.run == "tested")
    key_line, (rights,) = named_conf.splitlines()[0], re.findall(r"grant acme\. (.+?);", named_conf)
    async with bind(tmp_path, {"example.com": rights}) as server:
        (tmp_path / "acme.key").write_text(key_line.replace("...", server.key.secret))
        documented = dotenv.parse_dotenv(variables.replace("/etc/acme-manager", str(tmp_path)))
        documented["RFC2136_NAMESERVER"] = f"{server.address}:{server.port}"
        config = Config(common=CommonConfig(), issuers={}, vault=VAULT, dns=dns_config(server), environ=documented)
        lines: list[str] = []
        await check_provider(config, Flags(), "rfc2136:www.example.com", lines.append)
        assert any(line.endswith(" removed") for line in lines)


async def test_check_reports_nonexistent_domain(bind_server: DnsServer) -> None:
    lines: list[str] = []
    with pytest.raises(DnsFailed):
        await check_provider(configured(bind_server), Flags(), "rfc2136:www.exmaple.tset", lines.append)
    assert lines[0].endswith("_acme-challenge.www.exmaple.tset, but the domain does not exist in DNS")


async def test_check_fails_like_an_order(bind_server: DnsServer) -> None:
    wrong_secret = configured(bind_server, RFC2136_TSIG_SECRET="bm90LXRoZS1zZWNyZXQ=")
    with pytest.raises(DnsFailed, match="a different secret or algorithm"):
        await check_provider(wrong_secret, Flags(), "rfc2136:www.example.test", print)
    mistyped = configured(bind_server, OVH_APPLICATON_KEY="x")
    with pytest.raises(ConfigInvalid, match="OVH_APPLICATON_KEY"):
        await check_provider(mistyped, Flags(), "ovh:www.example.test", print)


@pytest.mark.parametrize("text", ["ovh", ":example.com", "ovh:", ""])
def test_argument_needs_provider_and_zone(text: str) -> None:
    with pytest.raises(InvalidRequest, match="PROVIDER:ZONE"):
        parse_provider_and_domain(text)


def test_a_provider_may_have_a_colon_and_a_wildcard_is_proven_at_its_base() -> None:
    assert parse_provider_and_domain("ovh:*.example.com") == ("ovh", "example.com")
    assert parse_provider_and_domain("ovh:https://Example.com:8443/shop") == ("ovh", "example.com")
