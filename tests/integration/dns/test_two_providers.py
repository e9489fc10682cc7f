"""A zone with name servers of two providers that share no data: BIND and PowerDNS."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import attrs
import pytest
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.config.model import AUTO, DnsCredentials
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from acme_manager.server.services.preflight.dns import check_challenge_setup
from acme_manager.server.services.preflight.request import PreflightRequest
from tests.fakes.single_node import SingleNode
from tests.integration.dns.servers import CALLER, TimeoutSkippingObserver, config, environ
from tests.integration.dns.shipped import shipped_source
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.powerdns import PowerDns, powerdns

NAME = "_acme-challenge.www.both.test"
WWW = Challenge(parse_identifier("www.both.test"), "dns-01", "token", "token.thumbprint")


@attrs.frozen(kw_only=True)
class Site:
    """Both providers' servers."""

    bind: DnsServer
    power: PowerDns

    def solvers(self, **power: str) -> DnsSolverFactory:
        variables = {"PDNS_API_URL": self.power.url, "PDNS_API_KEY": self.power.key, **power}
        sets = (
            DnsCredentials(name="ours", provider="rfc2136", zones=("both.test",), env=environ(self.bind)),
            DnsCredentials(name="theirs", provider="pdns", zones=("both.test",), env=variables),
        )
        registry = DnsProviderRegistry([BuiltInProviderSource(), shipped_source()])
        metrics = DnsMetrics(CollectorRegistry())
        return DnsSolverFactory(
            config(self.bind), {}, metrics, registry, {credentials.name: credentials for credentials in sets}
        )

    def solver(self, **power: str) -> Dns01Solver:
        return self.solvers(**power).create_solver(AUTO)

    async def txt_values(self) -> list[set[str]]:
        return [await self.bind.txt(NAME), await self.power.txt(NAME)]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    records = {"both.test": ("@ NS ns2", "ns2 A 127.0.0.2", "www A 127.0.0.1")}
    async with AsyncExitStack() as stack:
        ours = await stack.enter_async_context(bind(tmp_path, {"both.test": "zonesub TXT"}, records=records))
        theirs = await stack.enter_async_context(powerdns(tmp_path, ["both.test"], at=("127.0.0.2", ours.port)))
        yield Site(bind=ours, power=theirs)


async def test_each_provider_gets_the_record_and_any_process_removes_both(site: Site) -> None:
    solver = site.solver()
    traces = await solver.plan_records([WWW])
    assert [record["credentials"] for record in traces] == ["ours", "theirs"]
    value = {traces[0]["value"]}
    async with solver.present(traces):
        assert await site.txt_values() == [value, value]
    assert await site.txt_values() == [set(), set()]

    for record in traces:  # as by a process that died then
        choice = next(
            choice for choice in solver.select_provider_bindings(NAME) if choice.credentials == record["credentials"]
        )
        await (await solver.get_provider_for_binding(choice, NAME)).put_txt(NAME, record["value"])
    assert await site.txt_values() == [value, value]
    await site.solver().remove_records([dict(record) for record in traces])
    assert await site.txt_values() == [set(), set()]


async def test_preflight_has_a_finding_for_each_provider(site: Site) -> None:
    dns = site.solvers()
    http = BuiltinHttpSolver(SingleNode(), lambda: True)
    issuers = IssuerRegistry({}, http_solver=lambda _name, _store: http, dns_solver=dns.create_solver)
    request = CertificateParams(domain="www.both.test", issuer="ca", dns_challenge=AUTO)
    question = PreflightRequest.from_params(CALLER, request)
    _, *results = await check_challenge_setup(question.certificate, question.names, issuers, dns)
    place = "the _acme-challenge record belongs in zone both.test"
    assert [(result.ok, result.detail) for result in results] == [
        (
            True,
            f"www.both.test: with the DNS credentials 'ours', {place}, which the DNS provider hosts"
            " (write access was not tested)",
        ),
        (
            None,
            f"www.both.test: with the DNS credentials 'theirs', {place}; the DNS provider's write access is not"
            " tested until the order is placed",
        ),
    ]


async def test_timeout_error_includes_the_providers_failure(site: Site, forward_clock: MockClock) -> None:
    solver = site.solver(PDNS_API_KEY="wrong")
    solver.observer = TimeoutSkippingObserver(forward_clock, showing=1)
    with pytest.raises(
        DnsFailed, match=r"\(127\.0\.0\.2:\d+\) does not return the TXT record .*; plugin 'pdns' failed"
    ):
        async with solver.present(await solver.plan_records([WWW])):
            pytest.fail("only one provider serves the record")
    assert await site.txt_values() == [set(), set()]
