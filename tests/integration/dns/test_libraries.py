"""Pebble validates records that lego and lexicon write. PowerDNS and BIND are real; the other APIs write to BIND."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.providers import DnsProviderSource
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.base import VERIFIED_LIBRARY_PROVIDERS
from acme_manager.server.dns.sources.lego import LegoProviderSource
from acme_manager.server.dns.sources.lexicon import LexiconProviderSource, LexiconProviderSpec, load_lexicon_providers
from acme_manager.server.issuance.issuer import AcmeIssuer
from tests.integration.dns.servers import config
from tests.integration.dns.servers import environ as rfc2136
from tests.integration.dns.shipped import runner, write_program
from tests.integration.issuance.helpers import issue, make_request, opened
from tests.support.servers.bind import bind
from tests.support.servers.dns_apis import acme_dns, cloudflare, httpreq
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.pebble import pebble
from tests.support.servers.powerdns import PowerDns, powerdns

ZONES = {"example.test": "zonesub ANY", "auth.test": "zonesub TXT"}
DELEGATED = {"example.test": ("_acme-challenge.alias CNAME there.auth.test.",)}


@attrs.frozen(kw_only=True)
class Site:
    """Servers that lego and lexicon can write to, and a CA that sees all of them."""

    dns: DnsServer
    power: PowerDns
    issuer: AcmeIssuer
    environ: Mapping[str, str]

    def solver(self, source: DnsProviderSource, name: str, **more: str) -> Dns01Solver:
        metrics = DnsMetrics(CollectorRegistry())
        return DnsSolverFactory(
            config(self.dns), {**self.environ, **more}, metrics, DnsProviderRegistry([source])
        ).create_solver(name)


@pytest.fixture
async def site(tmp_path: Path, no_validation_delay: None, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    # PowerDNS is built in, but it is also the real server that lexicon can be tested with.
    monkeypatch.setitem(load_lexicon_providers(), "pdns", LexiconProviderSpec(name="pdns", lexicon="powerdns"))
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(tmp_path, ZONES, records=DELEGATED, elsewhere={"power.test": "127.0.0.2"}))
        power = await enter(powerdns(tmp_path, ["power.test"], at=("127.0.0.2", dns.port)))
        cloud, cloud_at = await enter(cloudflare(dns))
        _, accounts_at = await enter(acme_dns(dns, "auth.test"))
        endpoint, endpoint_at = await enter(httpreq(dns))
        ca = await enter(pebble(tmp_path, dns=dns.at))
        environ = {
            **rfc2136(dns),
            "PDNS_API_URL": power.url,
            "PDNS_API_KEY": power.key,
            "LEXICON_POWERDNS_PDNS_SERVER": power.url,
            "LEXICON_POWERDNS_AUTH_TOKEN": power.key,
            "CLOUDFLARE_BASE_URL": f"{cloud_at.url}/client/v4",
            "CLOUDFLARE_DNS_API_TOKEN": cloud.token("zone dns"),
            "ACME_DNS_API_BASE": accounts_at.url,
            "ACME_DNS_STORAGE_PATH": str(tmp_path / "accounts.json"),
            "HTTPREQ_ENDPOINT": endpoint_at.url,
            "HTTPREQ_USERNAME": endpoint.user,
            "HTTPREQ_PASSWORD": endpoint.password,
            "EXEC_PATH": str(write_program(dns, tmp_path)),
        }
        issuer = await enter(opened(ca.directory, None, ca=ca.ca_pem))
        yield Site(dns=dns, power=power, issuer=issuer, environ=environ)


def challenge(domain: str) -> Challenge:
    return Challenge(parse_identifier(domain), "dns-01", "token", "token.thumbprint")


async def test_ca_validates_library_records_and_none_remain(site: Site) -> None:
    lego, lexicon = LegoProviderSource(runner()), LexiconProviderSource(runner())
    seen: dict[str, list[str]] = {"lego": [], "lexicon": []}
    for source, name, more in (
        (lego, "rfc2136", {}),
        (lego, "pdns", {}),
        (lego, "httpreq", {}),
        (lego, "httpreq", {"HTTPREQ_MODE": "RAW"}),
        (lego, "exec", {}),
        (lego, "cloudflare", {}),  # a provider whose records must be removed by the process that wrote them
        (lexicon, "pdns", {}),
    ):
        domain = f"{source.name}-{name}.{'power' if name == 'pdns' else 'example'}.test"
        # A wildcard and its base have two values at one name; lego's own dynamic updates know only one.
        request = make_request(domain, *([] if name == "rfc2136" else [f"*.{domain}"]))
        assert (await issue(site.issuer, request, site.solver(source, name, **more))).chain
        server = site.power if name == "pdns" else site.dns
        assert await server.txt(f"_acme-challenge.{domain}") == set()
        seen[source.name].append(name)
    assert set(VERIFIED_LIBRARY_PROVIDERS["lego"]) <= {load_lego_providers()[name].name for name in seen["lego"]}


async def test_lego_follows_an_alias_to_where_the_record_belongs(site: Site) -> None:
    solver = site.solver(LegoProviderSource(runner()), "rfc2136")
    traces = await solver.plan_records([challenge("alias.example.test")])
    async with solver.present(traces):
        assert await site.dns.txt("there.auth.test") == {traces[0]["value"]}
    assert await site.dns.txt("there.auth.test") == set()


async def test_process_bound_record_is_removed_on_cancellation(site: Site) -> None:
    solver = site.solver(LegoProviderSource(runner()), "cloudflare")
    traces = await solver.plan_records([challenge("given-up.example.test")])
    with trio.move_on_after(60) as scope:
        async with solver.present(traces):
            assert await site.dns.txt("_acme-challenge.given-up.example.test") == {traces[0]["value"]}
            scope.cancel()
            await trio.sleep_forever()
    assert await site.dns.txt("_acme-challenge.given-up.example.test") == set()


async def test_other_process_reports_that_it_cannot_remove_process_bound_record(site: Site) -> None:
    solver = site.solver(LegoProviderSource(runner()), "cloudflare")
    with pytest.raises(DnsFailed, match="only in the process that wrote them"):
        await solver.remove_records(await solver.plan_records([challenge("www.example.test")]))


async def test_library_errors_name_the_cause_and_hide_secrets(site: Site) -> None:
    for source, name, secret in (
        (LexiconProviderSource(runner()), "pdns", {"LEXICON_POWERDNS_AUTH_TOKEN": "not-the-key"}),
        (LegoProviderSource(runner()), "rfc2136", {"RFC2136_TSIG_SECRET": "bm90LXRoZS1zZWNyZXQ="}),
        (LegoProviderSource(runner()), "cloudflare", {"CLOUDFLARE_DNS_API_TOKEN": "not-the-token"}),
    ):
        solver = site.solver(source, name, **secret)
        zone = "power" if name == "pdns" else "example"
        with pytest.raises(DnsFailed) as caught:
            async with solver.present(await solver.plan_records([challenge(f"www.{zone}.test")])):
                pass
        assert caught.value.cause == "credentials", str(caught.value)
        assert next(iter(secret.values())) not in str(caught.value)


async def test_acme_dns_reports_required_cname_and_then_writes(site: Site) -> None:
    solver = site.solver(LegoProviderSource(runner()), "acme-dns")
    traces = await solver.plan_records([challenge("aliased.example.test")])
    with pytest.raises(DnsFailed, match=r"_acme-challenge\.aliased\.example\.test\.? CNAME ") as caught:
        async with solver.present(traces):
            pass
    target = str(caught.value).rpartition(" CNAME ")[2].rstrip(".")
    await site.dns.add("example.test", "_acme-challenge.aliased.example.test", "CNAME", f"{target}.")
    request = make_request("aliased.example.test")
    assert (await issue(site.issuer, request, site.solver(LegoProviderSource(runner()), "acme-dns"))).chain
