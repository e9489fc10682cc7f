"""A network in virtual time: hosts with a deadline each, datagrams that get lost, late, doubled or overtaken, and cuts.

Everything happens in one heap, in order of time; all chance comes from one seed, so a run can be repeated exactly.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import attrs

from acme_manager.server.ring.types import Address


class Host(Protocol):
    """A participant in the network. It sends with `Network.send` from inside these calls."""

    def handle_message(self, payload: Any, source: Address, now: float) -> None:
        """A datagram has come."""

    def tick(self, now: float) -> None:
        """The deadline has come."""

    def next_deadline(self) -> float:
        """When to call `tick`; asked after every call."""


@attrs.frozen(kw_only=True)
class Weather:
    """Network conditions. Times are in seconds; the other values are shares of all packets."""

    loss: float = 0.0
    duplicates: float = 0.0
    delay: float = 0.002
    jitter: float = 0.001  # evenly spread on top; packets overtake each other


@attrs.define(eq=False)
class _Place:
    host: Host
    due: float = float("inf")
    asleep: bool = False
    inbox: list[tuple[Any, Address]] = attrs.field(factory=list)  # what came while it slept
    drift: float = 1.0  # how fast its clock runs


@attrs.define
class Traffic:
    """Counts what was sent, whether or not it arrived."""

    packets: int = 0
    packet_bytes: int = 0
    streams: int = 0
    stream_bytes: int = 0


class Network:
    """See the module. `now` is the true time; a host with a drift sees its own."""

    def __init__(self, seed: int, weather: Weather | None = None) -> None:
        self.now = 0.0
        self.weather = weather or Weather()
        self.traffic = Traffic()
        self.rng = random.Random(seed)  # for hosts too
        self._order = itertools.count()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._places: dict[Address, _Place] = {}
        self._groups: list[frozenset[Address]] = []
        self._cuts: set[tuple[Address, Address]] = set()

    # --- hosts ---

    def add(self, address: Address, host: Host, *, drift: float = 1.0) -> None:
        """Put a host at an address; one that was there is gone."""
        self._places[address] = _Place(host, drift=drift)
        self.poke(address)

    def remove(self, address: Address) -> None:
        """A crash."""
        self._places.pop(address, None)

    def pause(self, address: Address) -> None:
        """Stop a process (SIGSTOP): what comes meanwhile waits for it, up to 1,000 packets."""
        self._places[address].asleep = True

    def resume(self, address: Address) -> None:
        """Wake it up."""
        place = self._places[address]
        place.asleep = False
        inbox, place.inbox = place.inbox, []
        for payload, source in inbox:
            place.host.handle_message(payload, source, self.now * place.drift)
        self.poke(address)

    def poke(self, address: Address) -> None:
        """Query a host's deadline again, after the host was called from outside the network."""
        place = self._places.get(address)
        if place is not None:
            deadline = place.host.next_deadline()
            due = max(deadline / place.drift, self.now)
            if due != place.due:
                place.due = due
                if due < float("inf"):
                    self.at(due, lambda: self._tick(address, place, due, deadline))

    def clock(self, address: Address) -> float:
        """Return the time on a host's clock."""
        return self.now * self._places[address].drift

    # --- cuts ---

    def partition(self, *groups: Iterable[Address]) -> None:
        """Allow traffic only within each group. A host in no group reaches all others."""
        self._groups = [frozenset(group) for group in groups]

    def cut(self, source: Address, to: Address) -> None:
        """Lose everything in one direction."""
        self._cuts.add((source, to))

    def heal(self) -> None:
        """Undo partitions and cuts."""
        self._groups = []
        self._cuts.clear()

    def reaches(self, source: Address, to: Address) -> bool:
        """Return True if a packet could get through, apart from random loss."""
        if (source, to) in self._cuts:
            return False
        ours = [group for group in self._groups if source in group]
        return not ours or any(to in group for group in ours) or not any(to in group for group in self._groups)

    # --- traffic ---

    def send(self, source: Address, to: Address, payload: Any, size: int = 0) -> None:
        """A datagram."""
        self.traffic.packets += 1
        self.traffic.packet_bytes += size
        if not self.reaches(source, to) or self.rng.random() < self.weather.loss:
            return
        for _ in range(2 if self.rng.random() < self.weather.duplicates else 1):
            self.at(self.now + self._travel(), lambda: self._arrive(source, to, payload))

    def exchange(self, source: Address, to: Address, size: int, ask: Callable[[Host], Callable[[], None]]) -> None:
        """Simulate a TCP exchange: `ask(host)` runs on the remote host, and its result runs here with the response.

        TCP compensates for loss. Nothing happens if either direction is cut, or if the remote host is not listening or
        running.
        """
        self.traffic.streams += 1
        self.traffic.stream_bytes += size

        def there() -> None:
            place = self._places.get(to)
            if place is None or place.asleep or not (self.reaches(source, to) and self.reaches(to, source)):
                return
            answer = ask(place.host)
            self.poke(to)
            self.at(self.now + self._travel(), lambda: here(answer))

        def here(answer: Callable[[], None]) -> None:
            place = self._places.get(source)
            if place is not None and not place.asleep:
                answer()
                self.poke(source)

        self.at(self.now + 3 * self._travel(), there)  # the handshake takes a round trip

    # --- time ---

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Do something at a time."""
        heapq.heappush(self._events, (when, next(self._order), action))

    def run(self, seconds: float) -> None:
        """Advance virtual time."""
        self.run_until(lambda: False, seconds)

    def run_until(self, condition: Callable[[], bool], limit: float, step: float = 0.01) -> float | None:
        """Advance time until the condition holds, checked every `step`. Return the duration, or None after `limit`."""
        start = self.now
        next_check = start
        while True:
            if next_check <= self.now:
                if condition():
                    return self.now - start
                next_check = self.now + step
            if not self._events or self._events[0][0] > start + limit:
                self.now = start + limit
                return self.now - start if condition() else None
            self.now, _, action = heapq.heappop(self._events)
            action()

    # --- ---

    def _travel(self) -> float:
        return self.weather.delay + self.rng.random() * self.weather.jitter

    def _arrive(self, source: Address, to: Address, payload: Any) -> None:
        place = self._places.get(to)
        if place is None:
            return
        if place.asleep:
            if len(place.inbox) < 1000:
                place.inbox.append((payload, source))
            return
        place.host.handle_message(payload, source, self.now * place.drift)
        self.poke(to)

    def _tick(self, address: Address, place: _Place, due: float, deadline: float) -> None:
        if self._places.get(address) is place and place.due == due and not place.asleep:
            place.due = float("inf")
            place.host.tick(max(self.now * place.drift, deadline))  # not a rounding error too early
            self.poke(address)
