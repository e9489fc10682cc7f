"""An in-memory network with the interface of transport.py: exact in virtual time, and as unreliable as configured."""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Collection

import attrs
import trio
from trio.testing import MemorySendStream, memory_stream_pair

from acme_manager.server.ring.transport import (
    MAX_INCOMING_STREAMS,
    ConnectionAcceptor,
    ConnectionHandler,
    TrafficCounters,
)
from acme_manager.server.ring.types import Address


@attrs.frozen(kw_only=True)
class NetworkConditions:
    """Network conditions. Delays are in seconds, the others are probabilities per packet. Streams are only delayed."""

    delay: float = 0.001
    jitter: float = 0.0  # up to this much more, so that packets may overtake each other
    loss: float = 0.0
    duplication: float = 0.0


class MemoryNetwork:
    """Connects the transports that it creates. `weather` can be set, and links be cut or healed, at any time."""

    def __init__(self, rng: random.Random, weather: NetworkConditions | None = None) -> None:
        self.weather = weather or NetworkConditions()
        self._rng = rng
        self._ends: dict[Address, MemoryTransport] = {}
        self._cuts: set[tuple[str, str]] = set()

    def transport(self, host: str, port: int = 7946) -> MemoryTransport:
        """Create a transport. An older one with the same address is dead from now on."""
        transport = MemoryTransport(self, (host, port))
        self._ends[transport.address] = transport
        return transport

    def cut(self, source: str, to: str) -> None:
        """Lose everything sent from one host to another; connections between them stall."""
        self._cuts.add((source, to))

    def partition(self, *groups: Collection[str]) -> None:
        """Allow traffic only within each group; a host in no group can reach all others."""
        pairs = itertools.permutations(groups, 2)
        self._cuts = {(a, b) for left, right in pairs for a in left for b in right}

    def heal(self) -> None:
        """Undo all cuts."""
        self._cuts.clear()

    def is_cut(self, source: Address, to: Address) -> bool:
        """Return whether this direction is cut."""
        return (source[0], to[0]) in self._cuts

    def end(self, address: Address) -> MemoryTransport | None:
        """Return the transport at an address, if any."""
        return self._ends.get(address)

    def remove(self, end: MemoryTransport) -> None:
        """Remove a transport, if it is still there."""
        if self._ends.get(end.address) is end:
            del self._ends[end.address]

    async def way(self, source: Address, to: Address) -> None:
        """Wait for as long as a stream's data travels: forever if either direction is cut."""
        await trio.sleep(self._delay())
        if self.is_cut(source, to) or self.is_cut(to, source):
            await trio.sleep_forever()

    def carry(self, source: Address, to: Address, datagram: bytes) -> None:
        """Deliver a packet, lose it, or deliver it twice."""
        receiver = self._ends.get(to)
        if receiver is None or self.is_cut(source, to) or self._rng.random() < self.weather.loss:
            return
        for _ in range(2 if self._rng.random() < self.weather.duplication else 1):
            receiver.deliver(datagram, source, trio.current_time() + self._delay())

    def _delay(self) -> float:
        return self.weather.delay + self._rng.random() * self.weather.jitter


class MemoryTransport:
    """A transport on a MemoryNetwork."""

    def __init__(self, network: MemoryNetwork, address: Address) -> None:
        self.address = address
        self.traffic = TrafficCounters()
        self._network = network
        self._inbox: list[tuple[float, int, bytes, Address]] = []
        self._order = itertools.count()
        self._waiting = trio.CancelScope()
        self._dialled, self._accepted = trio.open_memory_channel[tuple[trio.abc.Stream, Address]](MAX_INCOMING_STREAMS)
        self._reception = ConnectionAcceptor(self.traffic)

    def __enter__(self) -> MemoryTransport:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Leave the network; packets in transit to this node are lost."""
        self._network.remove(self)

    def send(self, to: Address, datagram: bytes) -> None:
        self.traffic.packets_out += 1
        self.traffic.bytes_out += len(datagram)
        if self._network.end(self.address) is self:
            self._network.carry(self.address, to, datagram)

    def deliver(self, datagram: bytes, source: Address, due: float) -> None:
        """Queue a packet that arrives at `due`. Called by the network."""
        heapq.heappush(self._inbox, (due, next(self._order), datagram, source))
        self._waiting.deadline = min(self._waiting.deadline, due)

    async def receive(self) -> tuple[bytes, Address]:
        while not self._inbox or self._inbox[0][0] > trio.current_time():
            self._waiting = trio.CancelScope(deadline=self._inbox[0][0] if self._inbox else math.inf)
            with self._waiting:
                await trio.sleep_forever()
        await trio.lowlevel.checkpoint()
        _, _, datagram, source = heapq.heappop(self._inbox)
        self.traffic.packets_in += 1
        self.traffic.bytes_in += len(datagram)
        return datagram, source

    async def dial(self, to: Address) -> trio.abc.Stream:
        await self._network.way(self.address, to)
        receiver = self._network.end(to)
        if receiver is None:
            raise ConnectionRefusedError(f"nobody listens at {to}")
        self.traffic.streams_out += 1
        ours, theirs = memory_stream_pair()
        self._add_latency(ours.send_stream, self.address, to)
        self._add_latency(theirs.send_stream, to, self.address)
        await receiver.accept(theirs, self.address)
        return ours

    def _add_latency(self, sends: MemorySendStream, source: Address, to: Address) -> None:
        deliver = sends.send_all_hook
        assert deliver is not None

        async def travel() -> None:
            await self._network.way(source, to)
            await deliver()

        sends.send_all_hook = travel

    async def accept(self, stream: trio.abc.Stream, peer: Address) -> None:
        """Queue an incoming connection. Called by the network."""
        await self._dialled.send((stream, peer))

    async def serve(self, handle: ConnectionHandler, timeout: float) -> None:
        async with trio.open_nursery() as nursery:
            async for stream, peer in self._accepted:
                nursery.start_soon(self._reception, handle, timeout, stream, peer)
