"""Pebble validates records that each shipped plugin writes. PowerDNS is real; the other APIs write to BIND."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.errors import DnsFailed
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.issuance.issuer import AcmeIssuer
from tests.fakes.order import obtain
from tests.integration.dns.servers import TimeoutSkippingObserver, config
from tests.integration.dns.shipped import shipped_source, write_program
from tests.integration.issuance.helpers import Record, issue, make_request, opened
from tests.integration.site import case
from tests.support.servers.bind import bind
from tests.support.servers.dns_apis import AcmeDns, HttpReq, acme_dns, cloudflare, httpreq
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.pebble import pebble
from tests.support.servers.powerdns import PowerDns, powerdns

ZONES = {"example.test": "zonesub ANY", "auth.test": "zonesub TXT"}


@attrs.frozen(kw_only=True)
class Site:
    """Every provider with a zone, and a CA that sees all of them."""

    dns: DnsServer
    power: PowerDns
    issuer: AcmeIssuer
    acme_dns: AcmeDns
    httpreq: HttpReq
    environ: Mapping[str, str]

    def solver(self, name: str, **more: str) -> Dns01Solver:
        registry = DnsProviderRegistry([shipped_source()])
        metrics = DnsMetrics(CollectorRegistry())
        return DnsSolverFactory(config(self.dns), {**self.environ, **more}, metrics, registry).create_solver(name)


@pytest.fixture
async def site(tmp_path: Path, no_validation_delay: None) -> AsyncIterator[Site]:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(tmp_path, ZONES, elsewhere={"power.test": "127.0.0.2"}))
        power = await enter(powerdns(tmp_path, ["power.test"], at=("127.0.0.2", dns.port)))
        cloud, cloud_at = await enter(cloudflare(dns))
        accounts, accounts_at = await enter(acme_dns(dns, "auth.test"))
        endpoint, endpoint_at = await enter(httpreq(dns))
        ca = await enter(pebble(tmp_path, dns=dns.at))
        environ = {
            "PDNS_API_URL": power.url,
            "PDNS_API_KEY": power.key,
            "CLOUDFLARE_BASE_URL": f"{cloud_at.url}/client/v4",
            "CF_DNS_API_TOKEN": cloud.token("dns"),
            "CF_ZONE_API_TOKEN": cloud.token("zone"),
            "ACME_DNS_API_BASE": accounts_at.url,
            "ACME_DNS_STORAGE_PATH": str(tmp_path / "accounts.json"),
            "HTTPREQ_ENDPOINT": endpoint_at.url,
            "HTTPREQ_USERNAME": endpoint.user,
            "HTTPREQ_PASSWORD": endpoint.password,
            "EXEC_PATH": str(write_program(dns, tmp_path)),
        }
        issuer = await enter(opened(ca.directory, None, ca=ca.ca_pem))
        yield Site(dns=dns, power=power, issuer=issuer, acme_dns=accounts, httpreq=endpoint, environ=environ)


async def test_ca_validates_each_plugins_records_and_none_remain(site: Site) -> None:
    for name, zone, more in (
        ("pdns", "power.test", {}),
        ("cloudflare", "example.test", {}),
        ("httpreq", "example.test", {}),
        ("httpreq", "example.test", {"HTTPREQ_MODE": "RAW"}),
        ("exec", "example.test", {}),
        ("exec", "example.test", {"EXEC_MODE": "RAW"}),
    ):
        # A wildcard and its base have two values at one name. Pebble may know a name that it has validated before.
        host = f"{name}-raw.{zone}" if more else f"{name}.{zone}"
        request = make_request(host, f"*.{host}")
        assert (await issue(site.issuer, request, site.solver(name, **more))).chain
        server = site.power if name == "pdns" else site.dns
        assert await server.txt(f"_acme-challenge.{host}") == set()
    assert [sorted(body) for body in site.httpreq.bodies[-4:]] == [["domain", "keyAuth", "token"]] * 4
    with case("many names"):
        await _issue_with_many_names(site)


async def _issue_with_many_names(site: Site) -> None:
    """Issue a certificate with many names. PowerDNS on SQLite accepts few concurrent changes."""
    names = [f"host{number}.power.test" for number in range(15)]
    assert (await issue(site.issuer, make_request(*names), site.solver("pdns"))).chain
    for name in names:
        assert await site.power.txt(f"_acme-challenge.{name}") == set()


async def test_acme_dns_reports_required_cname_and_then_issues(site: Site, tmp_path: Path) -> None:
    request = make_request("www.example.test", "*.www.example.test")
    with pytest.raises(
        DnsFailed, match=r"add this to its zone.*: _acme-challenge\.www\.example\.test\. CNAME "
    ) as caught:
        await issue(site.issuer, request, site.solver("acme-dns"))
    assert caught.value.cause == "zone"
    (account,) = site.acme_dns.accounts.values()
    assert f"CNAME {account['fulldomain']}." in str(caught.value)
    assert json.loads((tmp_path / "accounts.json").read_text())["www.example.test"]["password"] == account["password"]

    await site.dns.add("example.test", "_acme-challenge.www.example.test", "CNAME", f"{account['fulldomain']}.")
    assert (await issue(site.issuer, request, site.solver("acme-dns"))).chain
    assert len(site.acme_dns.accounts) == 1

    with case("more names with one alias than acme-dns keeps values"):
        names = [f"n{number}.example.test" for number in range(5)]
        for name in names:
            await site.dns.add("example.test", f"_acme-challenge.{name}", "CNAME", f"{account['fulldomain']}.")
        assert (await issue(site.issuer, make_request(*names), site.solver("acme-dns"))).chain


@attrs.frozen
class OneValue:
    """An API that replaces all values of a name, in front of PowerDNS. Resolvers remember them for some seconds."""

    power: PowerDns
    zones: tuple[str, ...] = ("power.test",)
    _lock: trio.Lock = attrs.field(factory=trio.Lock)  # SQLite takes one change at a time

    async def add(self, zone: str, name: str, rdtype: str, value: str) -> None:
        await self._change(zone, name, rdtype, changetype="REPLACE", ttl=3, records=[{"content": value}])

    async def remove(self, zone: str, name: str, rdtype: str, *_: str) -> None:
        await self._change(zone, name, rdtype, changetype="DELETE")

    async def _change(self, zone: str, name: str, rdtype: str, **change: object) -> None:
        rrset = {"name": f"{name}.", "type": rdtype, **change}
        async with self._lock:
            await self.power.call("PATCH", f"/zones/{zone}.", {"rrsets": [rrset]})


async def test_a_wildcard_and_its_base_are_validated_in_turns_where_a_name_has_one_value(
    site: Site, forward_clock: MockClock
) -> None:
    """The order detects the limitation within the propagation timeout. The CA queries a resolver."""
    names = ("www.power.test", "*.www.power.test")
    async with httpreq(OneValue(site.power)) as (endpoint, at):
        login = {"HTTPREQ_USERNAME": endpoint.user, "HTTPREQ_PASSWORD": endpoint.password}
        solver = site.solver("httpreq", HTTPREQ_ENDPOINT=at.url, **login)
        solver.observer = TimeoutSkippingObserver(forward_clock, showing=0)
        record = Record()
        with trio.fail_after(24 * 3600):
            issued = await obtain(
                site.issuer, make_request(*names), solver, placed=record.on_placed, step=record.on_step
            )
    assert sorted(map(str, parse_leaf_certificate(issued.chain).names)) == sorted(names)
    assert await site.power.txt("_acme-challenge.www.power.test") == set()
    changed = [body["value"] for body in endpoint.bodies]
    assert sorted(map(changed.count, {*changed})) == [2, 4]  # the value that was replaced had another turn
