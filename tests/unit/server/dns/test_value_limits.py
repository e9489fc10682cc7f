"""Tests providers that keep few values per name, so that an order's values are presented in turns."""

from __future__ import annotations

from collections.abc import Sequence

import attrs
import dns.message
import dns.name
import dns.rrset
import pytest
import trio
from dns.flags import AA
from dns.message import Message
from dns.rdatatype import TXT, RdataType
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import ChallengeRecord
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.propagation import DnsPropagationChecker
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.clock import elapsed
from tests.fakes.zones import ServedLookup
from tests.unit.server.dns.fakes import MemoryProvider

ALIAS = "all.auth.test"
TTL = 20


@attrs.define
class SmallProvider(MemoryProvider):
    """Keeps the newest values of each name, or of all names together."""

    keeps: int = 1
    shared: bool = False
    values: list[tuple[str, str]] = attrs.field(factory=list)  # the oldest first

    async def put_txt(self, name: str, value: str) -> None:
        await super().put_txt(name, value)
        stored = [entry for entry in self.values if entry[0] == name or self.shared]
        self.values = [entry for entry in self.values if entry not in stored[: max(0, len(stored) + 1 - self.keeps)]]
        self.values.append((name, value))

    async def remove_txt(self, name: str, value: str) -> None:
        await super().remove_txt(name, value)
        self.values = [entry for entry in self.values if entry != (name, value)]

    def of(self, name: str) -> list[str]:
        return [value for at, value in self.values if at == name or self.shared]


class Bind(SmallProvider):
    """Has no more than 100 records of a type."""

    async def put_txt(self, name: str, value: str) -> None:
        await super().put_txt(name, value)
        assert len(self.of(name)) <= 100


class Served(ServedLookup):
    """A lookup whose name server serves the provider's values, except in `frozen.test`."""

    def __init__(self, provider: SmallProvider) -> None:
        super().__init__({"auth.test": "", "frozen.test": ""}, DnsConfig(resolvers=(("127.0.0.1", 53),)))
        self.provider = provider

    async def ask(
        self,
        server: DnsServer,
        name: str,
        kind: RdataType,
        *,
        recurse: bool,
        server_count: int = 1,
        validated: bool = True,
    ) -> Message:
        values = self.provider.of(name)
        if kind != TXT or not values or name.endswith("frozen.test"):
            return await super().ask(
                server, name, kind, recurse=recurse, server_count=server_count, validated=validated
            )
        response = dns.message.make_response(dns.message.make_query(name, kind))
        response.flags |= AA
        response.answer.append(dns.rrset.from_text(dns.name.from_text(name), TTL, "IN", "TXT", *values))
        return response


def solvers(provider: SmallProvider) -> DnsSolverFactory:
    registry = DnsProviderRegistry(
        [BuiltInProviderSource(dict.fromkeys(("small", "rfc2136"), lambda _name, _environ, _lookup: provider))]
    )
    factory = DnsSolverFactory(DnsConfig(), {}, DnsMetrics(CollectorRegistry()), registry)
    factory.lookup = Served(provider)
    factory.propagation = DnsPropagationChecker(factory.lookup)
    return factory


def challenge_records(*values: str, name: str = ALIAS, provider: str = "small") -> list[ChallengeRecord]:
    return [TxtRecord(provider, name, value).to_challenge_record() for value in values]


async def take_turns(
    shared: DnsSolverFactory, pending_records: Sequence[ChallengeRecord], check_seconds: float = 1.0
) -> list[list[str]]:
    """Present the records as an order does, and return the values that a CA could validate in each turn."""
    turns_seen = []
    solver = shared.create_solver("small")
    while pending_records:
        async with solver.present(pending_records) as remaining:
            presented = [entry for entry in pending_records if entry not in remaining]
            assert all(entry["value"] in shared.lookup.provider.of(entry["name"]) for entry in presented)  # type: ignore[attr-defined]
            turns_seen.append([entry["value"] for entry in presented])
            await trio.sleep(check_seconds)
        pending_records = remaining
    return turns_seen


@pytest.mark.parametrize(("keeps", "turns"), [(1, [1, 1, 1, 1, 1]), (2, [2, 2, 1]), (5, [5])])
async def test_every_value_is_presented_regardless_of_provider_capacity(
    autojump_clock: MockClock, keeps: int, turns: list[int]
) -> None:
    provider = SmallProvider(keeps=keeps)
    factory = solvers(provider)
    turns_seen = await take_turns(factory, challenge_records(*"abcde"))
    assert [len(turn) for turn in turns_seen] == turns
    assert sorted(value for turn in turns_seen for value in turn) == [*"abcde"]
    assert provider.values == []
    assert elapsed() < provider.timing.timeout + len(turns) * (TTL + 1)


async def test_provider_capacity_is_detected_once(autojump_clock: MockClock) -> None:
    provider = SmallProvider()
    factory = solvers(provider)
    await take_turns(factory, challenge_records("a", "b"))
    provider.calls.clear()
    began = trio.current_time()
    assert await take_turns(factory, challenge_records("c", "d", name="other.auth.test")) == [["c"], ["d"]]
    assert [call[::2] for call in provider.calls] == [("put", "c"), ("remove", "c"), ("put", "d"), ("remove", "d")]
    assert trio.current_time() - began == 1 + TTL + 1


async def test_next_turn_waits_for_ttl_of_previous_value(autojump_clock: MockClock) -> None:
    factory = solvers(SmallProvider())
    solver = factory.create_solver("small")
    times = []
    remaining: Sequence[ChallengeRecord] = challenge_records("a", "b")
    while remaining:
        async with solver.present(remaining) as remaining:
            times.append(trio.current_time())
            await trio.sleep(3)
    assert times[1] - times[0] == 3 + TTL


async def test_orders_for_one_name_take_turns_too(autojump_clock: MockClock) -> None:
    provider = SmallProvider()
    factory = solvers(provider)
    await take_turns(factory, challenge_records("a", "b"))
    async with trio.open_nursery() as nursery:
        for value in "cdef":
            nursery.start_soon(take_turns, factory, challenge_records(value))
    assert provider.values == []


@pytest.mark.exhaustive
async def test_many_orders_can_share_one_cname_target(autojump_clock: MockClock) -> None:
    provider = Bind(keeps=1000)
    factory = solvers(provider)
    async with trio.open_nursery() as nursery:
        for order in range(5):
            nursery.start_soon(
                take_turns, factory, challenge_records(*(f"{order}-{value}" for value in range(90)), provider="rfc2136")
            )
    assert provider.values == []


async def test_names_take_turns_if_provider_keeps_one_value_per_domain(autojump_clock: MockClock) -> None:
    records = [*challenge_records("a", name="one.auth.test"), *challenge_records("b", name="two.auth.test")]
    turns_seen = await take_turns(solvers(SmallProvider(shared=True)), records)
    assert sorted(turns_seen) == [["a"], ["b"]]


async def test_a_value_that_is_missing_for_another_reason_fails_the_order(autojump_clock: MockClock) -> None:
    provider = SmallProvider(keeps=9)
    records = [*challenge_records("a", "b"), *challenge_records("c", name="one.frozen.test")]
    with pytest.raises(DnsFailed, match=r"does not return the TXT record of one\.frozen\.test"):
        await take_turns(solvers(provider), records)
    assert provider.values == []
