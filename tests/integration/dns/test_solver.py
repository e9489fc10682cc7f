"""The dns-01 solver against real name servers."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import AsyncExitStack

import attrs
import dns.flags
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.config.model import DnsConfig, DnsZone
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.query import DnsServer as Server
from acme_manager.server.dns.query import send_dns_query
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from tests.integration.dns.servers import TimeoutSkippingObserver, config, environ, reply, scripted
from tests.support.program import WAIT_TIMEOUT_SECONDS, free_port
from tests.support.servers.dns_server import DnsServer

LAGGING = "_acme-challenge.lag.test"


def challenge(domain: str, token: str = "token") -> Challenge:
    return Challenge(parse_identifier(domain), "dns-01", token, f"{token}.thumbprint")


def solvers(server: DnsServer, settings: DnsConfig | None = None, **variables: str) -> DnsSolverFactory:
    metrics = DnsMetrics(CollectorRegistry())
    return DnsSolverFactory(settings or config(server), {**environ(server), **variables}, metrics)


def solver(server: DnsServer, settings: DnsConfig | None = None, **variables: str) -> Dns01Solver:
    return solvers(server, settings, **variables).create_solver("rfc2136")


async def are_records_visible(server: DnsServer, traces: Sequence[ChallengeRecord]) -> bool:
    return [trace["value"] in await server.txt(trace["name"]) for trace in traces] == [True] * len(traces)


async def are_records_removed(server: DnsServer, traces: Sequence[ChallengeRecord]) -> bool:
    return [await server.txt(trace["name"]) for trace in traces] == [set()] * len(traces)


async def test_record_exists_only_during_the_challenge(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge("www.example.test")])
    assert traces[0]["name"] == "_acme-challenge.www.example.test"
    async with dns01.present(traces):
        assert await are_records_visible(server, traces)
    assert await are_records_removed(server, traces)


async def test_a_wildcard_and_its_base_share_a_name(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge("example.test", "a"), challenge("example.test", "b")])
    assert traces[0]["name"] == traces[1]["name"]
    async with dns01.present(traces):
        assert len(await server.txt("_acme-challenge.example.test")) == 2


@pytest.mark.parametrize(
    ("domain", "target"),
    [("one", "one.auth.test"), ("two", "two.auth.test"), ("www.brand", "_acme-challenge.www.auth.test")],
)
async def test_cname_delegation_is_followed_into_another_zone(server: DnsServer, domain: str, target: str) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge(f"{domain}.example.test")])
    assert traces[0]["name"] == target
    async with dns01.present(traces):
        assert await are_records_visible(server, traces)
    assert await server.txt(target) == set()


async def test_cname_delegation_is_followed_through_the_resolvers_too(bind_server: DnsServer) -> None:
    settings = attrs.evolve(config(bind_server), ask_authoritative=False, ask_resolvers=True)
    dns01 = solver(bind_server, settings)
    traces = await dns01.plan_records([challenge("two.example.test")])
    assert traces[0]["name"] == "two.auth.test"
    async with dns01.present(traces):
        assert await are_records_visible(bind_server, traces)


async def test_resolvers_are_not_queried_for_the_record_before_it_is_written(
    bind_server: DnsServer,
) -> None:
    port, queries = bind_server.port, list[str]()

    def resolver(_count: int, query: dns.message.Message) -> dns.message.Message:
        queries.append(f"{query.question[0].name} {dns.rdatatype.to_text(query.question[0].rdtype)}")
        return dns.query.udp(query, bind_server.address, port=port, timeout=WAIT_TIMEOUT_SECONDS)

    settings = attrs.evolve(
        config(bind_server), resolvers=(("127.0.0.2", port),), ask_authoritative=False, ask_resolvers=True
    )
    dns01 = solver(bind_server, settings, RFC2136_POLLING_INTERVAL="0.1")
    async with scripted(("127.0.0.2", port), resolver):
        traces = await dns01.plan_records([challenge("new.auth.test")])
        assert not [question for question in queries if question.startswith("_acme")]
        async with dns01.present(traces):
            assert [question for question in queries if question.startswith("_acme")] == [
                "_acme-challenge.new.auth.test. TXT"
            ]
        (delegated,) = await dns01.plan_records([challenge("one.example.test")])
        assert delegated["name"] == "one.auth.test"


async def test_following_can_be_switched_off(bind_server: DnsServer) -> None:
    settings = attrs.evolve(config(bind_server), follow_cname=False)
    traces = await solver(bind_server, settings).plan_records([challenge("one.example.test")])
    assert traces[0]["name"] == "_acme-challenge.one.example.test"


async def test_cname_loop_is_an_error_that_lists_the_loop(server: DnsServer) -> None:
    with pytest.raises(
        DnsFailed, match=r"form a loop: _acme-challenge\.loop\.example\.test -> loop\.relay\.test -> _acme"
    ):
        await solver(server).plan_records([challenge("loop.example.test")])


async def test_a_name_below_an_alias_belongs_to_the_zone_of_the_name_not_of_its_target(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge("www.example.test")])
    async with dns01.present(traces):
        assert await are_records_visible(server, traces)


async def test_a_zone_of_its_own_for_the_challenge_is_found(knot_server: DnsServer) -> None:
    dns01 = solver(knot_server)
    traces = await dns01.plan_records([challenge("cut.example.test")])
    async with dns01.present(traces):
        assert await are_records_visible(knot_server, traces)


async def test_fifty_records_are_presented_together(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge(f"h{number}.example.test") for number in range(50)])
    async with dns01.present(traces):
        assert await are_records_visible(server, traces)
    assert await are_records_removed(server, traces)


async def test_a_name_with_more_values_than_fit_a_datagram_is_seen_over_tcp(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge("www.example.test", f"token{number}") for number in range(40)])
    async with dns01.present(traces):
        pass
    assert await server.txt("_acme-challenge.www.example.test") == set()


async def test_a_zone_that_its_parent_does_not_delegate_is_found_after_the_parent_is_known(
    bind_server: DnsServer,
) -> None:
    inside = "inner.example.test"
    soa = dns.rrset.from_text(f"{inside}.", 5, "IN", "SOA", "ns. host. 1 60 60 600 1")

    def inner(_count: int, query: dns.message.Message) -> dns.message.Message:
        name = query.question[0].name.to_text(omit_final_dot=True)
        if name == f"ns.{inside}":
            return reply(query, "127.0.0.4", kind="A")
        answer = reply(query, f"ns.{inside}.", kind="NS")
        answer.authority = [] if answer.answer else [soa]
        return answer

    def resolver(count: int, query: dns.message.Message) -> dns.message.Message:
        if query.question[0].name.is_subdomain(soa.name):
            return inner(count, query)
        return dns.query.udp(query, bind_server.address, port=bind_server.port, timeout=WAIT_TIMEOUT_SECONDS)

    port = bind_server.port
    settings = attrs.evolve(config(bind_server), resolvers=(("127.0.0.5", port),))
    async with scripted(("127.0.0.4", port), inner), scripted(("127.0.0.5", port), resolver):
        shared = solvers(bind_server, settings)
        for domain in ("example.test", "www.example.test", f"www.{inside}"):
            await shared.create_solver("rfc2136").plan_records([challenge(domain)])
        servers = await shared.lookup.find_authoritative_servers(f"_acme-challenge.www.{inside}")
        assert [str(name_server) for name_server in servers] == [f"ns.{inside} (127.0.0.4:{port})"]


async def test_another_process_removes_by_the_traces_alone(server: DnsServer) -> None:
    first = solver(server)
    traces = [dict(trace) for trace in await first.plan_records([challenge("www.example.test")])]
    provider = solvers(server).create_provider_from_environment("rfc2136")
    await provider.put_txt(traces[0]["name"], traces[0]["value"])
    await solver(server).remove_records(traces)
    await solver(server).remove_records(traces)
    assert await are_records_removed(server, traces)


async def test_a_failure_inside_leaves_nothing_behind(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge("www.example.test")])
    with pytest.raises(KeyError):
        async with dns01.present(traces):
            raise KeyError("the validation failed")
    assert await are_records_removed(server, traces)


async def test_a_cancellation_leaves_nothing_behind(server: DnsServer) -> None:
    dns01 = solver(server)
    traces = await dns01.plan_records([challenge(f"h{number}.example.test") for number in range(5)])
    with trio.CancelScope() as scope:
        async with dns01.present(traces):
            scope.cancel()
            await trio.sleep_forever()
    assert await are_records_removed(server, traces)


async def test_a_secondary_that_lags_is_waited_for(bind_server: DnsServer) -> None:
    dns01 = solver(bind_server)
    traces = await dns01.plan_records([challenge("lag.test")])
    query_counts: list[int] = []

    def script(count: int, query: dns.message.Message) -> dns.message.Message:
        query_counts.append(count)
        return reply(query, traces[0]["value"]) if count > 3 else reply(query, rcode=dns.rcode.NXDOMAIN)

    async with scripted(("127.0.0.2", bind_server.port), script), dns01.present(traces):
        assert query_counts == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("words", "rcode", "values"),
    [
        ("reports that the name does not exist \\(NXDOMAIN\\)", dns.rcode.NXDOMAIN, ()),
        ("returns no TXT record", dns.rcode.NOERROR, ()),
        ("returns other values: 'stale'", dns.rcode.NOERROR, ("stale",)),
    ],
)
async def test_timeout_names_lagging_secondary_and_its_response(
    bind_server: DnsServer,
    forward_clock: MockClock,
    words: str,
    rcode: dns.rcode.Rcode,
    values: tuple[str, ...],
) -> None:
    dns01 = solver(bind_server, RFC2136_PROPAGATION_TIMEOUT="900")
    dns01.observer = TimeoutSkippingObserver(forward_clock, showing=1)
    traces = await dns01.plan_records([challenge("lag.test")])

    def script(_count: int, query: dns.message.Message) -> dns.message.Message:
        return reply(query, *values, rcode=rcode)

    pattern = rf"ns2\.lag\.test \(127\.0\.0\.2:\d+\) does not return the TXT record of {LAGGING}: it {words}"
    async with scripted(("127.0.0.2", bind_server.port), script):
        with pytest.raises(DnsFailed, match=pattern) as caught:
            async with dns01.present(traces):
                raise AssertionError("not reached")
    assert "ns.lag.test" not in str(caught.value)
    assert caught.value.server == f"ns2.lag.test (127.0.0.2:{bind_server.port})"
    assert await bind_server.txt(LAGGING) == set()


@pytest.mark.parametrize(
    ("words", "rcode"),
    [
        (r"refuses the query \(REFUSED\)", dns.rcode.REFUSED),
        (r"fails to answer the query \(SERVFAIL\)", dns.rcode.SERVFAIL),
        ("(did not respond within 20 s|has not responded yet)", None),
        ("can't be reached: Connection refused", "down"),
    ],
)
async def test_unresponsive_secondary_is_skipped_and_logged(
    bind_server: DnsServer, forward_clock: MockClock, words: str, rcode: dns.rcode.Rcode | str | None
) -> None:
    dns01 = solver(bind_server, RFC2136_PROPAGATION_TIMEOUT="7200")
    dns01.observer = TimeoutSkippingObserver(forward_clock, showing=1)
    traces = await dns01.plan_records([challenge("lag.test")])

    def script(_count: int, query: dns.message.Message) -> dns.message.Message | None:
        if isinstance(rcode, dns.rcode.Rcode):
            return reply(query, rcode=rcode)
        forward_clock.jump(config(bind_server).timeout)
        return None

    async with AsyncExitStack() as stack:
        if rcode != "down":
            await stack.enter_async_context(scripted(("127.0.0.2", bind_server.port), script))
        with capture_logs() as logs:
            async with dns01.present(traces):
                assert await are_records_visible(bind_server, traces)
    ((reported,),) = (
        entry["servers"] for entry in logs if entry["event"].startswith("some name servers did not confirm")
    )
    assert re.fullmatch(rf"ns2\.lag\.test \(127\.0\.0\.2:{bind_server.port}\) {words}", reported)


async def test_error_names_each_server_if_none_responds(bind_server: DnsServer, forward_clock: MockClock) -> None:
    """The servers answer the queries that locate the record, and then refuse the TXT query."""
    port = bind_server.port
    zone = DnsZone(name="lag.test", servers=(("127.0.0.2", port), ("127.0.0.3", port)))
    dns01 = solver(bind_server, attrs.evolve(config(bind_server), zones={"lag.test": zone}))
    dns01.observer = TimeoutSkippingObserver(forward_clock, showing=0)

    def script(_count: int, query: dns.message.Message) -> dns.message.Message:
        if query.question[0].rdtype == dns.rdatatype.TXT:
            return reply(query, rcode=dns.rcode.REFUSED)
        return dns.query.udp(query, bind_server.address, port=port, timeout=WAIT_TIMEOUT_SECONDS)

    async with scripted(("127.0.0.2", port), script), scripted(("127.0.0.3", port), script):
        traces = await dns01.plan_records([challenge("lag.test")])
        with pytest.raises(DnsFailed, match=r"127\.0\.0\.2:\d+ does not .* refuses .*; 127\.0\.0\.3:\d+ does not"):
            async with dns01.present(traces):
                raise AssertionError("not reached")


@pytest.mark.parametrize("resolvers_only", [True, False])
async def test_negative_caching_does_not_fail_the_order(
    bind_server: DnsServer, forward_clock: MockClock, *, resolvers_only: bool
) -> None:
    """An earlier query has cached NXDOMAIN (RFC 2308). Some routers answer like this in place of all name servers."""
    port, remembered = bind_server.port, dict[dns.name.Name, dns.message.Message]()
    settings = attrs.evolve(
        config(bind_server),
        resolvers=(("127.0.0.2", port),),
        ask_authoritative=not resolvers_only,
        ask_resolvers=resolvers_only,
        zones={} if resolvers_only else {"auth.test": DnsZone(name="auth.test", servers=(("127.0.0.2", port),))},
    )

    def cache(_count: int, query: dns.message.Message) -> dns.message.Message:
        name = query.question[0].name
        answer = remembered.get(name) or dns.query.udp(
            query, bind_server.address, port=port, timeout=WAIT_TIMEOUT_SECONDS
        )
        answer.id, answer.question = query.id, query.question
        answer.flags = answer.flags & ~(dns.flags.AA | dns.flags.RD) | query.flags & dns.flags.RD
        if answer.rcode() == dns.rcode.NXDOMAIN:
            remembered[name] = answer
        return answer

    dns01 = solver(bind_server, settings)
    dns01.observer = TimeoutSkippingObserver(forward_clock, showing=0)
    async with scripted(("127.0.0.2", port), cache):
        await send_dns_query(
            Server("127.0.0.2", port), "_acme-challenge.new.auth.test", dns.rdatatype.TXT, timeout=WAIT_TIMEOUT_SECONDS
        )
        traces = await dns01.plan_records([challenge("new.auth.test")])
        with capture_logs() as logs:
            async with dns01.present(traces):
                assert await are_records_visible(bind_server, traces)
    (reported,) = (entry["servers"] for entry in logs if entry["event"].startswith("some name servers did not confirm"))
    assert ("possibly from its cache" if resolvers_only else "a DNS cache answers in its place") in reported[0]


async def test_shared_record_stays_until_both_orders_finish(server: DnsServer) -> None:
    shared = solvers(server)
    first, second = shared.create_solver("rfc2136"), shared.create_solver("rfc2136")
    traces = await first.plan_records([challenge("www.example.test")])
    async with first.present(traces):
        async with second.present(traces):
            assert await are_records_visible(server, traces)
        await shared.create_solver("rfc2136").remove_records(traces)
        assert await are_records_visible(server, traces)
    assert await are_records_removed(server, traces)


async def test_a_resolver_that_is_down_is_passed_over(bind_server: DnsServer) -> None:
    resolvers = (("127.0.0.1", free_port()), bind_server.at)
    traces = await solver(bind_server, attrs.evolve(config(bind_server), resolvers=resolvers)).plan_records(
        [challenge("one.example.test")]
    )
    assert traces[0]["name"] == "one.auth.test"


async def test_no_resolver_answering_is_an_error_that_names_each(bind_server: DnsServer) -> None:
    port = free_port()
    settings = attrs.evolve(config(bind_server), resolvers=(("127.0.0.1", port), ("127.0.0.3", port)))
    with pytest.raises(
        DnsFailed, match=rf"127\.0\.0\.1:{port} can't be reached: .*; 127\.0\.0\.3:{port} can't be reached"
    ):
        await solver(bind_server, settings).plan_records([challenge("example.test")])


async def test_a_resolver_is_not_asked_before_every_authoritative_server_shows_the_record(
    bind_server: DnsServer,
) -> None:
    port = bind_server.port
    settings = attrs.evolve(config(bind_server), resolvers=(("127.0.0.5", port),), ask_resolvers=True)
    dns01 = solver(bind_server, settings)
    events: list[str] = []

    def secondary(count: int, query: dns.message.Message) -> dns.message.Message:
        events.append("secondary")
        return reply(query, *([traces[0]["value"]] if count > 2 else []))

    def resolver(count: int, query: dns.message.Message) -> dns.message.Message:
        if query.question[0].rdtype != dns.rdatatype.TXT:
            return dns.query.udp(query, bind_server.address, port=port, timeout=WAIT_TIMEOUT_SECONDS)
        events.append("resolver")
        return reply(query, *([traces[0]["value"]] if count > 1 else []))

    async with scripted(("127.0.0.2", port), secondary), scripted(("127.0.0.5", port), resolver):
        traces = await dns01.plan_records([challenge("lag.test")])
        events.clear()  # either name server may have been asked for the CNAME record
        async with dns01.present(traces):
            assert events == ["secondary"] * 3 + ["resolver"] * 2
