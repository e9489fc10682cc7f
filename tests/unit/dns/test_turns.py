"""Providers that keep few values of a name: what an order writes there takes turns."""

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

from acme_manager.config.model import DnsConfig
from acme_manager.dns.challenge import TxtRecord
from acme_manager.dns.metrics import DnsMetrics
from acme_manager.dns.propagation import DnsPropagationChecker
from acme_manager.dns.query import DnsServer
from acme_manager.dns.registry import DnsProviderRegistry
from acme_manager.dns.solver import DnsSolverFactory
from acme_manager.dns.sources.builtin import BuiltInProviderSource
from acme_manager.errors import DnsFailed
from acme_manager.ports.challenges import ChallengeRecord
from tests.fakes.clock import elapsed
from tests.fakes.zones import ServedLookup
from tests.unit.dns.fakes import MemoryProvider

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
        there = [one for one in self.values if one[0] == name or self.shared]
        self.values = [one for one in self.values if one not in there[: max(0, len(there) + 1 - self.keeps)]]
        self.values.append((name, value))

    async def remove_txt(self, name: str, value: str) -> None:
        await super().remove_txt(name, value)
        self.values = [one for one in self.values if one != (name, value)]

    def of(self, name: str) -> list[str]:
        return [value for at, value in self.values if at == name or self.shared]


class Bind(SmallProvider):
    """Has no more than 100 records of a type."""

    async def put_txt(self, name: str, value: str) -> None:
        await super().put_txt(name, value)
        assert len(self.of(name)) <= 100


class Served(ServedLookup):
    """Its name server has what the provider keeps, except in `frozen.test`."""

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
        answer = dns.message.make_response(dns.message.make_query(name, kind))
        answer.flags |= AA
        answer.answer.append(dns.rrset.from_text(dns.name.from_text(name), TTL, "IN", "TXT", *values))
        return answer


def solvers(provider: SmallProvider) -> DnsSolverFactory:
    registry = DnsProviderRegistry(
        [BuiltInProviderSource(dict.fromkeys(("small", "rfc2136"), lambda _name, _environ, _lookup: provider))]
    )
    shared = DnsSolverFactory(DnsConfig(), {}, DnsMetrics(CollectorRegistry()), registry)
    shared.lookup = Served(provider)
    shared.propagation = DnsPropagationChecker(shared.lookup)
    return shared


def traces(*values: str, name: str = ALIAS, provider: str = "small") -> list[ChallengeRecord]:
    return [TxtRecord(provider, name, value).to_challenge_record() for value in values]


async def take_turns(
    shared: DnsSolverFactory, wanted: Sequence[ChallengeRecord], looks: float = 1.0
) -> list[list[str]]:
    """Do what an order does, and return what a CA could validate in each turn."""
    seen, solver = [], shared.create_solver("small")
    while wanted:
        async with solver.present(wanted) as left:
            shown = [one for one in wanted if one not in left]
            assert all(one["value"] in shared.lookup.provider.of(one["name"]) for one in shown)  # type: ignore[attr-defined]
            seen.append([one["value"] for one in shown])
            await trio.sleep(looks)
        wanted = left
    return seen


@pytest.mark.parametrize(("keeps", "turns"), [(1, [1, 1, 1, 1, 1]), (2, [2, 2, 1]), (5, [5])])
async def test_every_value_has_its_turn_however_few_the_provider_keeps(
    autojump_clock: MockClock, keeps: int, turns: list[int]
) -> None:
    provider = SmallProvider(keeps=keeps)
    shared = solvers(provider)
    seen = await take_turns(shared, traces(*"abcde"))
    assert [len(turn) for turn in seen] == turns
    assert sorted(value for turn in seen for value in turn) == [*"abcde"]
    assert provider.values == []
    assert elapsed() < provider.timing.timeout + len(turns) * (TTL + 1)


async def test_what_a_provider_keeps_is_found_out_once(autojump_clock: MockClock) -> None:
    provider = SmallProvider()
    shared = solvers(provider)
    await take_turns(shared, traces("a", "b"))
    provider.calls.clear()
    began = trio.current_time()
    assert await take_turns(shared, traces("c", "d", name="other.auth.test")) == [["c"], ["d"]]
    assert [call[::2] for call in provider.calls] == [("put", "c"), ("remove", "c"), ("put", "d"), ("remove", "d")]
    assert trio.current_time() - began == 1 + TTL + 1


async def test_the_next_value_is_shown_to_a_ca_once_it_has_forgotten_the_last(autojump_clock: MockClock) -> None:
    shared = solvers(SmallProvider())
    solver, times = shared.create_solver("small"), []
    left: Sequence[ChallengeRecord] = traces("a", "b")
    while left:
        async with solver.present(left) as left:
            times.append(trio.current_time())
            await trio.sleep(3)
    assert times[1] - times[0] == 3 + TTL


async def test_orders_for_one_name_take_turns_too(autojump_clock: MockClock) -> None:
    provider = SmallProvider()
    shared = solvers(provider)
    await take_turns(shared, traces("a", "b"))
    async with trio.open_nursery() as nursery:
        for value in "cdef":
            nursery.start_soon(take_turns, shared, traces(value))
    assert provider.values == []


async def test_the_aliases_of_a_fleet_may_all_lead_to_one_name(autojump_clock: MockClock) -> None:
    provider = Bind(keeps=1000)
    shared = solvers(provider)
    async with trio.open_nursery() as nursery:
        for order in range(5):
            nursery.start_soon(
                take_turns, shared, traces(*(f"{order}-{value}" for value in range(90)), provider="rfc2136")
            )
    assert provider.values == []


async def test_a_value_for_a_whole_domain_makes_its_names_take_turns(autojump_clock: MockClock) -> None:
    wanted = [*traces("a", name="one.auth.test"), *traces("b", name="two.auth.test")]
    seen = await take_turns(solvers(SmallProvider(shared=True)), wanted)
    assert sorted(seen) == [["a"], ["b"]]


async def test_a_value_that_is_missing_for_another_reason_fails_the_order(autojump_clock: MockClock) -> None:
    provider = SmallProvider(keeps=9)
    wanted = [*traces("a", "b"), *traces("c", name="one.frozen.test")]
    with pytest.raises(DnsFailed, match=r"does not return the TXT record of one\.frozen\.test"):
        await take_turns(solvers(provider), wanted)
    assert provider.values == []
