"""Queues of certificate keys, which spare workers a scan of all certificates and limit the work at each CA."""

from __future__ import annotations

import heapq
import math
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Collection, Iterator
from operator import length_hint

import msgspec
import trio

_HEAP_SLACK_ENTRIES = 64
_HEAP_HORIZON_SECONDS = 3600.0  # a new leader has a check due for each certificate within hours


class DelayQueue:
    """Keys ordered by due time, in Unix seconds.

    Most keys are due far in the future, and enter the heap only when their time approaches.
    """

    def __init__(self) -> None:
        self._due_times: dict[str, float] = {}
        self._unix_now = self._horizon = -math.inf
        self._heap: list[tuple[float, str]] = []  # keys due before `_horizon`; may contain outdated entries

    def schedule(self, key: str, due_at: float) -> None:
        """Schedule a key, replacing its previous due time."""
        if self._due_times.get(key) == due_at:
            return
        self._due_times[key] = due_at
        if len(self._heap) > 2 * len(self._due_times) + _HEAP_SLACK_ENTRIES:
            self._rebuild_heap()
        elif due_at < self._horizon:
            heapq.heappush(self._heap, (due_at, key))

    def remove(self, key: str) -> None:
        """Forget a key; an unknown one is ignored."""
        self._due_times.pop(key, None)

    def next_due_time(self) -> float | None:
        """Return the earliest due time, or None if the queue is empty."""
        while self._heap and self._due_times.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        if not self._heap and self._due_times:
            self._rebuild_heap()
        return self._heap[0][0] if self._heap else None

    def pop_due(self, unix_now: float) -> Iterator[str]:
        """Remove and yield the keys whose time has come, earliest first. There may be very many."""
        self._unix_now = unix_now
        while (at := self.next_due_time()) is not None and at <= unix_now:
            key = heapq.heappop(self._heap)[1]
            del self._due_times[key]
            yield key

    def __len__(self) -> int:
        return len(self._due_times)

    def _rebuild_heap(self) -> None:
        self._horizon = max(min(self._due_times.values()), self._unix_now) + _HEAP_HORIZON_SECONDS
        self._heap = [(at, key) for key, at in self._due_times.items() if at < self._horizon]
        heapq.heapify(self._heap)


class KeyBacklog:
    """Keys that still have to be processed: single keys, and occasionally those of all certificates.

    Adding all keys is fast because they are not deduplicated, so a key may be yielded twice.
    """

    def __init__(self, keys: Collection[str] = ()) -> None:
        self._single_keys: dict[str, None] = {}
        self._bulk_keys = iter(tuple(keys))

    def add(self, key: str) -> None:
        """Add a single key."""
        self._single_keys[key] = None

    def add_all(self, keys: Collection[str]) -> None:
        """Add the keys of all certificates, replacing the keys left from an earlier call."""
        self._bulk_keys = iter(tuple(keys))

    def count_bulk_keys(self) -> int:
        """Return how many of the keys from `add_all` are left."""
        return length_hint(self._bulk_keys)

    def drain(self) -> Iterator[str]:
        """Remove and yield keys until none is left. Other tasks may add or drain keys meanwhile."""
        while (key := next(self._bulk_keys, None)) is not None or self._single_keys:
            yield self._single_keys.popitem()[0] if key is None else key


class PerIssuerWorkQueue:
    """Runs work for certificates in FIFO order, with a concurrency limit for each CA."""

    def __init__(self, get_max_concurrency: Callable[[str], int]) -> None:
        self._get_max_concurrency = get_max_concurrency
        self._waiting: dict[str, deque[str]] = {}
        self._keys: set[str] = set()  # waiting or in progress
        self._active_counts = Counter[str]()

    def add(self, issuer: str, key: str) -> None:
        """Add a certificate, unless it is there already."""
        if key not in self._keys:
            self._keys.add(key)
            self._waiting.setdefault(issuer, deque()).append(key)

    def clear(self) -> None:
        """Reset the queue, with nothing waiting or in progress."""
        for collection in (self._waiting, self._keys, self._active_counts):
            collection.clear()

    def start_workers(self, nursery: trio.Nursery, work: Callable[[str], Awaitable[None]]) -> None:
        """Start `work` for as many keys as the limits allow. Each finished task starts the next."""
        for issuer, keys in tuple(self._waiting.items()):
            while keys and self._active_counts[issuer] < self._get_max_concurrency(issuer):
                self._active_counts[issuer] += 1
                nursery.start_soon(self._run_and_start_next, nursery, work, issuer, keys.popleft())
            if not keys:
                del self._waiting[issuer]

    def __contains__(self, key: str) -> bool:
        return key in self._keys

    def __len__(self) -> int:
        return len(self._keys)

    async def _run_and_start_next(
        self, nursery: trio.Nursery, work: Callable[[str], Awaitable[None]], issuer: str, key: str
    ) -> None:
        try:
            await work(key)
        finally:
            self._keys.discard(key)
            self._active_counts[issuer] -= 1
        self.start_workers(nursery, work)


_WAIT_ELAPSED = -1.0


class _RateLimitWaitGroup(msgspec.Struct):
    """Keys that wait for the same limit, most urgent first."""

    until: float = 0.0  # 0.0: open; _WAIT_ELAPSED: the wait is over, and no key has been tried since
    heap: list[tuple[float, str]] = []


class IssuerPriorityQueue:
    """The due keys of one CA, most urgent first. Keys that wait for the same rate limit are held back together.

    When that wait is over, only the first of them is tried, so a thousand keys waiting for one limit cost one attempt.
    Urgencies and times are Unix seconds; smaller means more urgent.
    """

    def __init__(self) -> None:
        self._keys: dict[str, tuple[str, float]] = {}  # with the group and the urgency
        self._groups: dict[str, _RateLimitWaitGroup] = {}
        self._held_back_count = 0
        # Both may have outdated entries.
        self._open_heads: list[tuple[float, str, str]] = []  # urgency, key, and the open group that the key heads
        self._closed_groups: list[tuple[float, str]] = []  # reopening time and group

    def add(self, key: str, urgency: float) -> None:
        """Add a due key. One that is already queued stays where it is."""
        if key not in self._keys:
            self._enqueue("", key, urgency)

    def hold_back(self, key: str, urgency: float, limit: str, until: float) -> None:
        """Hold back a popped key until the limit allows it, together with everything else that waits for that limit.

        They all wait only as long as the one with the shortest wait.
        """
        group = self._groups.setdefault(limit, _RateLimitWaitGroup())
        if not group.until or until < group.until:
            group.until = until
            heapq.heappush(self._closed_groups, (until, limit))
        self._enqueue(limit, key, urgency)

    def pop(self, unix_now: float) -> tuple[float, str] | None:
        """Remove and return the most urgent key that need not wait, as (urgency, key)."""
        while (until := self._next_group_reopening_time()) is not None and until <= unix_now:
            _, name = heapq.heappop(self._closed_groups)
            self._groups[name].until = _WAIT_ELAPSED
            self._push_group_head(name)
        first = self._peek_most_urgent()
        if first is None:
            return None
        urgency, key, name = first
        self._groups[name].until = 0.0  # the next key that is held back begins a new wait
        self.remove(key)
        return urgency, key

    def remove(self, key: str) -> None:
        """Remove a key, even if it is held back. A key that is not queued is ignored."""
        if key not in self._keys:
            return
        name, _ = self._keys.pop(key)
        if name:
            self._held_back_count -= 1
        heap = self._groups[name].heap
        while heap:  # the entries of removed keys stay until they reach the top
            urgency, first_key = heap[0]
            if self._keys.get(first_key) == (name, urgency):
                self._push_group_head(name)
                return
            heapq.heappop(heap)
        del self._groups[name]

    def next_due_time(self) -> float | None:
        """Return the earliest time at which a key may be tried; None if the queue is empty."""
        return self._next_group_reopening_time() if self._peek_most_urgent() is None else 0.0

    def count_held_back(self) -> int:
        """Return how many keys are held back by a limit."""
        return self._held_back_count

    def __contains__(self, key: str) -> bool:
        return key in self._keys

    def __len__(self) -> int:
        return len(self._keys)

    def _enqueue(self, limit: str, key: str, urgency: float) -> None:
        self._keys[key] = (limit, urgency)
        if limit:
            self._held_back_count += 1
        group = self._groups.setdefault(limit, _RateLimitWaitGroup())
        heapq.heappush(group.heap, (urgency, key))
        if group.until <= 0 and group.heap[0][1] == key:
            self._push_group_head(limit)

    def _push_group_head(self, name: str) -> None:
        heapq.heappush(self._open_heads, (*self._groups[name].heap[0], name))

    def _peek_most_urgent(self) -> tuple[float, str, str] | None:
        while self._open_heads:
            urgency, key, name = self._open_heads[0]
            group = self._groups.get(name)
            if group is not None and group.until <= 0 and group.heap[0] == (urgency, key):
                return self._open_heads[0]
            heapq.heappop(self._open_heads)
        return None

    def _next_group_reopening_time(self) -> float | None:
        while self._closed_groups:
            until, name = self._closed_groups[0]
            if name in self._groups and self._groups[name].until == until:
                return until
            heapq.heappop(self._closed_groups)
        return None
