"""Queues of certificate keys, which spare workers a scan of all certificates and limit the work at each CA."""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterator

import msgspec
import trio

_SLACK = 64
_SOON = 3600.0  # a new leader has a check due for each certificate within hours


class Agenda:
    """Keys ordered by due time, in Unix seconds.

    Most keys are due far in the future, and enter the heap only when their time approaches.
    """

    def __init__(self) -> None:
        self._at: dict[str, float] = {}
        self._now = self._until = -math.inf
        self._heap: list[tuple[float, str]] = []  # keys due before `_horizon`; may contain outdated entries

    def put(self, key: str, at: float) -> None:
        """Schedule a key, replacing its previous due time."""
        if self._at.get(key) == at:
            return
        self._at[key] = at
        if len(self._heap) > 2 * len(self._at) + _SLACK:
            self._fill()
        elif at < self._until:
            heapq.heappush(self._heap, (at, key))

    def remove(self, key: str) -> None:
        """Forget a key; an unknown one is ignored."""
        self._at.pop(key, None)

    def next(self) -> float | None:
        """Return the earliest due time, or None if the queue is empty."""
        while self._heap and self._at.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        if not self._heap and self._at:
            self._fill()
        return self._heap[0][0] if self._heap else None

    def pop_due(self, now: float) -> Iterator[str]:
        """Remove and yield the keys whose time has come, earliest first. There may be very many."""
        self._now = now
        while (at := self.next()) is not None and at <= now:
            key = heapq.heappop(self._heap)[1]
            del self._at[key]
            yield key

    def __len__(self) -> int:
        return len(self._at)

    def _fill(self) -> None:
        self._until = max(min(self._at.values()), self._now) + _SOON
        self._heap = [(at, key) for key, at in self._at.items() if at < self._until]
        heapq.heapify(self._heap)


class Backlog:
    """Keys that still have to be processed: single keys, and occasionally those of all certificates.

    Adding all keys is fast because they are not deduplicated, so a key may be yielded twice.
    """

    def __init__(self, keys: Collection[str] = ()) -> None:
        self._some: dict[str, None] = {}
        self._all = iter(tuple(keys))

    def add(self, key: str) -> None:
        """Add a single key."""
        self._some[key] = None

    def add_all(self, keys: Collection[str]) -> None:
        """Add the keys of all certificates, replacing the keys left from an earlier call."""
        self._all = iter(tuple(keys))

    def take(self) -> Iterator[str]:
        """Remove and yield keys until none is left. Other tasks may add or drain keys meanwhile."""
        while (key := next(self._all, None)) is not None or self._some:
            yield self._some.popitem()[0] if key is None else key


class AtEachCa:
    """Runs work for certificates in FIFO order, with a concurrency limit for each CA."""

    def __init__(self, room: Callable[[str], int]) -> None:
        self._room = room
        self._waiting: dict[str, deque[str]] = {}
        self._known: set[str] = set()  # waiting or in progress
        self._busy = Counter[str]()

    def add(self, issuer: str, key: str) -> None:
        """Add a certificate, unless it is there already."""
        if key not in self._known:
            self._known.add(key)
            self._waiting.setdefault(issuer, deque()).append(key)

    def clear(self) -> None:
        """Reset the queue, with nothing waiting or in progress."""
        for collection in (self._waiting, self._known, self._busy):
            collection.clear()

    def start(self, nursery: trio.Nursery, work: Callable[[str], Awaitable[None]]) -> None:
        """Start `work` for as many keys as the limits allow. Each finished task starts the next."""
        for issuer, keys in tuple(self._waiting.items()):
            while keys and self._busy[issuer] < self._room(issuer):
                self._busy[issuer] += 1
                nursery.start_soon(self._do, nursery, work, issuer, keys.popleft())
            if not keys:
                del self._waiting[issuer]

    def __contains__(self, key: str) -> bool:
        return key in self._known

    def __len__(self) -> int:
        return len(self._known)

    async def _do(self, nursery: trio.Nursery, work: Callable[[str], Awaitable[None]], issuer: str, key: str) -> None:
        try:
            await work(key)
        finally:
            self._known.discard(key)
            self._busy[issuer] -= 1
        self.start(nursery, work)


_OVER = -1.0


class _Room(msgspec.Struct):
    """Keys that wait for the same limit, most urgent first."""

    until: float = 0.0  # 0.0: open; _WAIT_ELAPSED: the wait is over, and no key has been tried since
    heap: list[tuple[float, str]] = []


class IssuerQueue:
    """The due keys of one CA, most urgent first. Keys that wait for the same rate limit are held back together.

    When that wait is over, only the first of them is tried, so a thousand keys waiting for one limit cost one attempt.
    Urgencies and times are Unix seconds; smaller means more urgent.
    """

    def __init__(self) -> None:
        self._keys: set[str] = set()
        self._rooms: dict[str, _Room] = {}
        self._waiting = 0
        # Both may have outdated entries.
        self._firsts: list[tuple[float, str, str]] = []  # urgency, key, and the open group that the key heads
        self._closed: list[tuple[float, str]] = []  # reopening time and group

    def add(self, key: str, urgency: float) -> None:
        """Add a due key. One that is already queued stays where it is."""
        if key not in self._keys:
            self._enter("", key, urgency)

    def hold_back(self, key: str, urgency: float, limit: str, until: float) -> None:
        """Hold back a popped key until the limit allows it, together with everything else that waits for that limit.

        They all wait only as long as the one with the shortest wait.
        """
        group = self._rooms.setdefault(limit, _Room())
        if not group.until or until < group.until:
            group.until = until
            heapq.heappush(self._closed, (until, limit))
        self._enter(limit, key, urgency)

    def pop(self, now: float) -> tuple[float, str] | None:
        """Remove and return the most urgent key that need not wait, as (urgency, key)."""
        while (until := self._next_opening()) is not None and until <= now:
            _, name = heapq.heappop(self._closed)
            self._rooms[name].until = _OVER
            self._offer(name)
        first = self._first()
        if first is None:
            return None
        urgency, key, name = first
        group = self._rooms[name]
        group.until = 0.0  # the next key that is held back begins a new wait
        heapq.heappop(group.heap)
        self._keys.remove(key)
        if name:
            self._waiting -= 1
        if group.heap:
            self._offer(name)
        else:
            del self._rooms[name]
        return urgency, key

    def next(self) -> float | None:
        """Return the earliest time at which a key may be tried; None if the queue is empty."""
        return self._next_opening() if self._first() is None else 0.0

    def waiting(self) -> int:
        """Return how many keys are held back by a limit."""
        return self._waiting

    def __contains__(self, key: str) -> bool:
        return key in self._keys

    def __len__(self) -> int:
        return len(self._keys)

    def _enter(self, limit: str, key: str, urgency: float) -> None:
        self._keys.add(key)
        if limit:
            self._waiting += 1
        group = self._rooms.setdefault(limit, _Room())
        heapq.heappush(group.heap, (urgency, key))
        if group.until <= 0 and group.heap[0][1] == key:
            self._offer(limit)

    def _offer(self, name: str) -> None:
        heapq.heappush(self._firsts, (*self._rooms[name].heap[0], name))

    def _first(self) -> tuple[float, str, str] | None:
        while self._firsts:
            urgency, key, name = self._firsts[0]
            group = self._rooms.get(name)
            if group is not None and group.until <= 0 and group.heap[0] == (urgency, key):
                return self._firsts[0]
            heapq.heappop(self._firsts)
        return None

    def _next_opening(self) -> float | None:
        while self._closed:
            until, name = self._closed[0]
            if name in self._rooms and self._rooms[name].until == until:
                return until
            heapq.heappop(self._closed)
        return None
