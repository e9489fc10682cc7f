"""Rings of real nodes in this process: real sockets on loopback addresses, real time, a fence record in memory."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime

import attrs
import trio

from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.seeds import Seed, SeedLookup
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.ring.transport import UdpTcpTransport
from acme_manager.server.ring.types import Address
from tests.fakes.fences import MemoryFence
from tests.support.program import EVERYWHERE, WAIT_TIMEOUT_SECONDS, free_port


@attrs.define
class Meter:
    """Bytes that have passed over connections, both ways, between all nodes of this process."""

    octets: int = 0


class _Metered(trio.abc.Stream):
    """The client side of a connection, which counts the bytes in both directions."""

    def __init__(self, inner: trio.abc.Stream, meter: Meter) -> None:
        self._inner, self._meter = inner, meter

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._inner.send_all(data)
        self._meter.octets += len(data)

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        data = await self._inner.receive_some(max_bytes)
        self._meter.octets += len(data)
        return data

    async def wait_send_all_might_not_block(self) -> None:
        await self._inner.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._inner.aclose()


class _SystemTime:
    def now(self) -> datetime:
        return datetime.now(UTC)  # noqa: TID251 this is a clock adapter


@asynccontextmanager
async def open_rings(count: int, meter: Meter) -> AsyncIterator[Sequence[Ring]]:
    """Start the given number of ring nodes on 127.0.0.1, .2 and so on. The first is the leader, and all are voters."""
    fences, port = MemoryFence(), free_port(EVERYWHERE)

    async def run(number: int, *, task_status: trio.TaskStatus[Ring]) -> None:
        hosts = [f"127.0.0.{other + 1}" for other in range(count)]
        host = hosts[number]
        settings = RingSettings(
            name=f"n{number + 1}",
            address=RingAddress(bind=(host, port), host=host),
            api_url=f"http://{host}:8989",
            seeds=tuple(Seed(SeedLookup.LITERAL, other, port) for other in hosts),
            guess_seeds=False,
        )
        with UdpTcpTransport.bind(host, port) as transport:
            dial = transport.dial

            async def metered(to: Address) -> trio.abc.Stream:
                return _Metered(await dial(to), meter)

            transport.dial = metered  # type: ignore[method-assign]
            async with open_ring(
                settings, transport=transport, fences=fences, clock=_SystemTime(), rng=random.Random(number)
            ) as ring:
                task_status.started(ring)
                await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        rings: list[Ring] = []
        for number in range(count):
            rings.append(await nursery.start(run, number))
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                while not rings[0].is_leader():  # noqa: ASYNC110 an election sets no event here
                    await trio.sleep(0.01)
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            while any(len(ring.get_statistics()["voters"]) < count for ring in rings):  # noqa: ASYNC110 the same
                await trio.sleep(0.05)
        yield rings
        nursery.cancel_scope.cancel()
