"""Preflight checks of dns-01 and http-01 against real name servers, which the checks must not change."""

from __future__ import annotations

import attrs
from dns.rdatatype import A
from prometheus_client import CollectorRegistry

from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from acme_manager.server.services.preflight.check import check_name_servers
from acme_manager.server.services.preflight.dns import check_challenge_setup
from acme_manager.server.services.preflight.request import PreflightRequest
from tests.fakes.single_node import SingleNode
from tests.integration.dns.servers import CALLER, config, environ
from tests.support.servers.dns_server import DnsServer, TsigKey


async def run_preflight(
    server: DnsServer, *names: str, challenge: str = "dns-01", **variables: str
) -> list[PreflightResult]:
    dns = DnsSolverFactory(config(server), {**environ(server), **variables}, DnsMetrics(CollectorRegistry()))
    http = BuiltinHttpSolver(SingleNode(), lambda: True)
    issuers = IssuerRegistry({}, http_solver=lambda _name, _store: http, dns_solver=dns.create_solver)
    request = CertificateParams(domain=names[0], san=",".join(names[1:]), issuer="ca")
    by_dns, by_http = attrs.evolve(request, dns_challenge="rfc2136"), attrs.evolve(request, http_challenge="kvring")
    params = by_dns if challenge == "dns-01" else by_http
    question = PreflightRequest.from_params(CALLER, params)
    first, *others = await check_challenge_setup(question.certificate, question.names, issuers, dns)
    assert first.ok is True
    return others


async def test_preflight_reports_record_locations_without_writing(server: DnsServer) -> None:
    results = await run_preflight(server, "example.test", "*.example.test", "one.example.test", "a.child.example.test")
    assert [(result.ok, result.detail) for result in results] == [
        (
            True,
            "example.test: the _acme-challenge record belongs in zone example.test, which the DNS provider hosts"
            " (write access was not tested)",
        ),
        (
            True,
            "one.example.test: the _acme-challenge record belongs at one.auth.test (CNAME), in zone auth.test, which"
            " the DNS provider hosts (write access was not tested)",
        ),
        (
            True,
            "a.child.example.test: the _acme-challenge record belongs in zone child.example.test, which the DNS"
            " provider hosts (write access was not tested)",
        ),
    ]
    assert await server.txt("_acme-challenge.example.test") == set()


async def test_a_key_that_the_server_does_not_accept_is_found_without_writing(server: DnsServer) -> None:
    (wrong_secret,) = await run_preflight(server, "www.example.test", RFC2136_TSIG_SECRET=TsigKey().secret)
    assert wrong_secret.ok is False
    assert "has a different secret or algorithm" in wrong_secret.detail
    assert (
        wrong_secret.remedy
        == "correct the DNS provider's variables in the server's .env file (needs administrator rights)"
    )
    (unknown,) = await run_preflight(server, "www.example.test", RFC2136_TSIG_KEY="other.")
    assert unknown.ok is False
    assert "does not know the TSIG key 'other'" in unknown.detail


async def test_cname_loop_affects_only_its_own_name(server: DnsServer) -> None:
    circle, good = await run_preflight(server, "loop.example.test", "www.example.test")
    assert circle.ok is None
    assert "form a loop" in circle.detail
    assert good.ok is True


async def test_unreachable_name_servers_are_reported_including_delegated_zones(
    bind_server: DnsServer,
) -> None:
    request = CertificateParams(domain="lag.test", san="away.relay.test,www.example.test", issuer="ca")
    lookup = DnsLookup(config(bind_server))
    results = await check_name_servers(PreflightRequest.from_params(CALLER, request), lookup)
    message = f"name server ns2.lag.test (127.0.0.2:{bind_server.port}) can't be reached: Connection refused"
    assert [(result.ok, result.detail) for result in results] == [(None, f"lag.test, away.relay.test: {message}")]


async def test_a_domain_that_is_not_in_dns_may_be_misspelt(bind_server: DnsServer) -> None:
    (result,) = await run_preflight(bind_server, "www.elsewhere.test")
    assert (result.ok, result.detail) == (False, "www.elsewhere.test: the domain elsewhere.test does not exist in DNS")
    assert "check the spelling" in result.remedy


async def test_http_01_shows_addresses_through_aliases(bind_server: DnsServer) -> None:
    results = await run_preflight(bind_server, "ns2.lag.test", "nothing.example.test", challenge="http-01")
    assert [(result.ok, result.detail.partition(":")[0]) for result in results] == [
        (True, "ns2.lag.test"),
        (False, "nothing.example.test"),
    ]
    assert "the CA connects to 127.0.0.2 on port 80" in results[0].detail


async def test_warns_if_challenge_record_would_shadow_wildcard_address(server: DnsServer) -> None:
    results = await run_preflight(server, "shop.apps.example.test", "own.apps.example.test", "*.apps.example.test")
    (warning,) = [result for result in results if result.ok is None]
    assert warning.detail.startswith("shop.apps.example.test: the name gets its address from a wildcard DNS record")
    await server.add("example.test", "_acme-challenge.shop.apps.example.test", "TXT", '"v"')
    assert not (await DnsLookup(config(server)).fetch_records("shop.apps.example.test", A)).data
