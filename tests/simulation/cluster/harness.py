"""Virtual time and an unreliable network for the cluster simulation."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from typing import Any

import attrs

from acme_manager.server.ring.protocol.meta import UNKNOWN_ORIGIN, ClusterOrigin

Handler = Callable[[str, Any], None]
_MISDIRECTED = 0.1  # how many packets another cluster gets, too


class Broken(AssertionError):
    """An invariant does not hold."""


class Harness:
    """An event queue and a random generator: the seed determines everything."""

    def __init__(self, seed: int, lines: list[str] | None = None) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self.lines = lines
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._pushed = 0

    def at(self, when: float, call: Callable[..., None], *args: Any) -> None:
        self._pushed += 1
        heapq.heappush(self._queue, (when, self._pushed, call, args))

    def after(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        self.at(self.now + delay, call, *args)

    def run(self, until: float) -> None:
        queue = self._queue
        while queue and queue[0][0] <= until:
            when, _, call, args = heapq.heappop(queue)
            self.now = max(self.now, when)
            self.steps += 1
            call(*args)
        self.now = until

    def note(self, who: str, event: str) -> None:
        if self.lines is not None:
            self.lines.append(f"{self.now:9.3f}  {who:8} {event}")


@attrs.define
class Network:
    """Directed links between names. What is cut or lost is gone; what is not may be late, doubled, or overtaken."""

    harness: Harness
    handlers: dict[str, Handler] = attrs.field(factory=dict)
    cut: set[tuple[str, str]] = attrs.field(factory=set)
    loss: float = 0.01
    doubled: float = 0.01
    slowness: float = 0.002  # mean of what comes on top of the shortest delay, in seconds
    stray: float = 0.002  # how many packets come seconds late
    origin: ClusterOrigin = UNKNOWN_ORIGIN  # of what nodes send here
    others: Network | None = None  # of a cluster whose nodes have the same names

    def send(self, source: str, to: str, message: Any) -> None:
        random = self.harness.rng.random
        if (source, to) in self.cut or random() < self.loss:
            return
        copies = 2 if random() < self.doubled else 1
        for _ in range(copies):
            delay = 0.0005 + self.harness.rng.expovariate(1 / self.slowness)
            if random() < self.stray:
                delay += 6 * random()
            self.harness.after(delay, self._arrive, source, to, message)
            if self.others is not None and random() < _MISDIRECTED:
                self.harness.after(delay, self.others.meet, self.origin, source, to, message)

    def meet(self, origin: ClusterOrigin, source: str, to: str, message: Any) -> None:
        """Receive a packet that a node of another cluster sends to the address of one of our nodes."""
        if source.startswith("node") and to.startswith("node") and not self.origin.is_different_cluster(origin):
            self._arrive(source, to, message)

    def _arrive(self, source: str, to: str, message: Any) -> None:
        self.handlers[to](source, message)

    def talk(self, first: str, other: str) -> bool:
        """Return True if two nodes can reach each other in both directions."""
        return (first, other) not in self.cut and (other, first) not in self.cut
