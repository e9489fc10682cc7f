"""Three nodes on real sockets and real time, each on a loopback address of its own."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import attrs
import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.common.errors import Unavailable
from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.seeds import Seed, SeedLookup
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.ring.transport import UdpTcpTransport
from tests.fakes.fences import MemoryFence
from tests.support.program import EVERYWHERE, WAIT_TIMEOUT_SECONDS, free_port

# The three nodes share one process, which a busy machine can delay for longer than the default lease.
_LEASE_SECONDS = 9.0


class SystemTime:
    """The real clock."""

    def now(self) -> datetime:
        return datetime.now(UTC)  # noqa: TID251 this is a clock adapter


@attrs.define(eq=False)
class Running:
    ring: Ring
    scope: trio.CancelScope


async def _run(
    number: int, port: int, fences: MemoryFence, key: str, label: str, *, task_status: trio.TaskStatus[Running]
) -> None:
    hosts = [f"127.0.0.{other}" for other in (1, 2, 3)]
    host = hosts[number - 1]
    settings = RingSettings(
        name=f"n{number}",
        address=RingAddress(bind=(host, port), host=host),
        api_url=f"http://{host}:8989",
        seeds=tuple(Seed(SeedLookup.LITERAL, other, port) for other in hosts),
        guess_seeds=False,
        ring_keys=(key,),
        config=RingConfig(lease=_LEASE_SECONDS, label=label),
    )
    with trio.CancelScope() as scope, UdpTcpTransport.bind(host, port) as transport:
        async with open_ring(
            settings, transport=transport, fences=fences, clock=SystemTime(), rng=random.Random(number)
        ) as ring:
            task_status.started(Running(ring, scope))
            await trio.sleep_forever()


@asynccontextmanager
async def three(key: str, label: str) -> AsyncIterator[list[Running]]:
    fences, port = MemoryFence(), free_port(EVERYWHERE)
    async with trio.open_nursery() as nursery:
        nodes = [await nursery.start(_run, number, port, fences, key, label) for number in (1, 2, 3)]
        yield nodes
        nursery.cancel_scope.cancel()


async def agreed(nodes: list[Running]) -> Running:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while True:
            leaders = [node for node in nodes if node.ring.is_leader()]
            if len(leaders) == 1 and {node.ring.get_leader_name() for node in nodes} == {leaders[0].ring.name}:
                return leaders[0]
            await trio.sleep(0.01)


async def all_have(nodes: list[Running], key: str, value: bytes) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while any(node.ring.get(key) != value for node in nodes):  # noqa: ASYNC110 gossip sets no event here
            await trio.sleep(0.005)


@pytest.mark.parametrize(("key", "label"), [("plaintext", ""), ("generated", "x")], ids=["open", "sealed"])
async def test_three_nodes_share_writes_and_survive_their_leader(key: str, label: str) -> None:
    async with three(key, label) as nodes:
        started_at = trio.current_time()
        leader = await agreed(nodes)
        for number in range(500):
            leader.ring.put(f"certificate/{number}", bytes(400))
        await all_have(nodes, "certificate/499", bytes(400))
        follower = next(node for node in nodes if node is not leader)
        for number in range(20):
            leader.ring.put("certificate/now", bytes([number]))
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                await follower.ring.wait_for_stamp(leader.ring.get_latest_stamp())
            assert follower.ring.get("certificate/now") == bytes([number])
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            while len(leader.ring.get_statistics()["voters"]) < 3:  # noqa: ASYNC110 the leader adds one at a time
                await trio.sleep(0.02)
        await trio.sleep_until(started_at + 3.2)  # a node may not change its vote just after its start
        with capture_logs() as logs:
            leader.scope.cancel()  # immediately, but the node still releases its lease
            new = await agreed([node for node in nodes if node is not leader])
        assert "handing over" in [line.get("reason") for line in logs]
        new.ring.put("certificate/after", b"1")
        await all_have([node for node in nodes if node is not leader], "certificate/after", b"1")
        with pytest.raises(Unavailable):
            leader.ring.put("certificate/late", b"1")
