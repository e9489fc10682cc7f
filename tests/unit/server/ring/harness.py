"""Nodes of a ring in virtual time, on a network in memory, with their records in memory."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

import attrs
import trio
from prometheus_client import CollectorRegistry

from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.seeds import Seed, SeedLookup
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.ring.types import Address
from tests.fakes.clock import virtual_clock
from tests.fakes.fences import MemoryFence
from tests.fakes.network import MemoryNetwork, MemoryTransport, NetworkConditions

EPOCH = datetime(2026, 1, 1, tzinfo=UTC)


class VirtualClock:
    """Wall-clock time that runs with trio's."""

    def now(self) -> datetime:
        return EPOCH + timedelta(seconds=trio.current_time() - self.began)

    def __init__(self) -> None:
        self.began = trio.current_time()


async def literally(seeds: Any) -> list[Address]:
    return [(seed.host, seed.port) for seed in seeds if seed.lookup is SeedLookup.LITERAL]


@attrs.define(eq=False)
class Running:
    """A node, and the scope that kills it."""

    ring: Ring
    host: str
    transport: MemoryTransport
    registry: CollectorRegistry
    fences: MemoryFence
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    stop: trio.Event = attrs.field(factory=trio.Event)
    ended: trio.Event = attrs.field(factory=trio.Event)

    @property
    def name(self) -> str:
        return self.ring.name


class Harness:
    """A network, a storage, and nodes that come and go."""

    def __init__(self, nursery: trio.Nursery, seed: int) -> None:
        self.network = MemoryNetwork(random.Random(seed), NetworkConditions(delay=0.001, jitter=0.002))
        self.fences = MemoryFence(delay=0.01)
        self.clock = VirtualClock()
        self.nodes: dict[str, Running] = {}
        self._nursery, self._seed = nursery, seed

    async def start(
        self, number: int, *, fences: MemoryFence | None = None, joins: Iterable[int] = (1, 2, 3), **changes: Any
    ) -> Running:
        """The node `n<number>` at 10.0.0.<number>, which joins the first three. `fences`: it has another storage."""
        name, host = changes.pop("name", f"n{number}"), f"10.0.0.{number}"
        seeds = tuple(Seed(SeedLookup.LITERAL, f"10.0.0.{other}") for other in joins if other != number)
        settings = RingSettings(
            name=name,
            address=RingAddress(bind=(host, 7946), host=host),
            api_url=f"http://{host}:8989",
            seeds=seeds,
            **changes,
        )
        node: Running = await self._nursery.start(self._run, settings, fences or self.fences)
        self.nodes[name] = node
        return node

    async def _run(self, settings: RingSettings, fences: MemoryFence, task_status: trio.TaskStatus[Running]) -> None:
        transport = self.network.transport(settings.address.host)
        registry = CollectorRegistry()
        rng = random.Random(f"{self._seed} {settings.name} {trio.current_time()}")
        scope = trio.CancelScope()
        with scope, transport:
            async with open_ring(
                settings,
                transport=transport,
                fences=fences,
                clock=self.clock,
                rng=rng,
                registry=registry,
                resolve=literally,
            ) as ring:
                node = Running(ring, settings.address.host, transport, registry, fences, scope)
                task_status.started(node)
                await node.stop.wait()
            node.ended.set()

    def kill(self, node: Running) -> None:
        """As kill -9 does: not a word to anybody."""
        node.transport.close()
        node.scope.cancel()
        del self.nodes[node.name]

    async def cluster(self, size: int = 3, **changes: Any) -> list[Running]:
        """So many nodes that all see one leader, and each other as active voters."""
        nodes = [await self.start(number, **changes) for number in range(1, size + 1)]
        await self.agreed()

        def settled() -> bool:
            seen = [member for node in nodes for member in node.ring.describe_members()]
            return len([1 for member in seen if member["voter"] and member["state"] == "ACTIVE"]) == size**2

        await until(settled, 15.0)
        return nodes

    async def agreed(self, *nodes: Running, within: float = 15.0, instead: Running | None = None) -> Running:
        """Wait until these nodes (or all) know the same leader, and it knows it too. `instead`: of that one."""

        def agreed_leader() -> Running | None:
            these = nodes or tuple(self.nodes.values())
            leaders = {node.ring.get_leader_name() for node in these}
            leader = self.nodes.get(next(iter(leaders)) or "") if len(leaders) == 1 else None
            return leader if leader not in {None, instead} and leader.ring.is_leader() else None

        leader: Running = await until(agreed_leader, within)
        return leader

    def followers(self) -> list[Running]:
        return [node for node in self.nodes.values() if not node.ring.is_leader()]


async def restart(harness: Harness, node: Running, fences: MemoryFence, **changes: Any) -> Running:
    """Stop a node, and start it 3 s later with that storage."""
    node.stop.set()
    await node.ended.wait()
    del harness.nodes[node.name]
    await trio.sleep(3)
    return await harness.start(int(node.name[1:]), fences=fences, **changes)


async def until(condition: Callable[[], Any], within: float) -> Any:
    """The first true value, looked for every 50 ms of virtual time."""
    with trio.fail_after(within):
        while not (value := condition()):  # noqa: ASYNC110 what is looked for sets no event
            await trio.sleep(0.05)
    return value


def virtually(scenario: Callable[[Harness], Awaitable[None]], seed: int = 1) -> None:
    async def body() -> None:
        async with trio.open_nursery() as nursery:
            await scenario(Harness(nursery, seed))
            nursery.cancel_scope.cancel()

    trio.run(body, clock=virtual_clock())
