"""Tracks for how long cached results stay correct, if they depend on the time."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from acme_manager.server.services.runtime.queues import DelayQueue
from acme_manager.server.services.state.tables import ObservableTable

_COARSE_VERSION_SECONDS = 300.0
_RECORDS_PER_TOLERATED_CHANGE = 500


class StablePeriod(msgspec.Struct, frozen=True, gc=False):
    """The time between two transitions of a result, in Unix seconds. `end` is exclusive."""

    start: float
    end: float

    def __contains__(self, unix_now: float) -> bool:
        return self.start <= unix_now < self.end


def find_stable_period(transition_times: Iterable[float], unix_now: float) -> StablePeriod:
    """Return the period around `unix_now` that has none of the times at which a result can change."""
    times = sorted(transition_times)
    past_count = bisect_right(times, unix_now)
    start = times[past_count - 1] if past_count else -math.inf
    end = times[past_count] if past_count < len(times) else math.inf
    return StablePeriod(start, end)


def compute_coarse_version(table: ObservableTable[Any], unix_now: float) -> tuple[int, float]:
    """Return the version for a cached result that takes a pass over a table, and may be five minutes old.

    The version follows every change of a small table. In a large table, many changes share the cost of one pass.
    """
    changes_per_version = 1 + len(table) // _RECORDS_PER_TOLERATED_CHANGE
    return table.change_count // changes_per_version, unix_now // _COARSE_VERSION_SECONDS


class TransitionSchedule:
    """Finds the cached results that time has outdated, also if the clock was set back."""

    def __init__(self) -> None:
        self._ends = DelayQueue()
        self._starts: dict[str, float] = {}
        self._latest_start = -math.inf

    def track(self, key: str, transition_times: Iterable[float], unix_now: float) -> None:
        """Record the times at which a result that was computed at `unix_now` can change, in Unix seconds."""
        period = find_stable_period(transition_times, unix_now)
        self._ends.schedule(key, period.end)
        self._starts[key] = period.start
        self._latest_start = max(self._latest_start, period.start)

    def forget(self, key: str) -> None:
        """Stop tracking a result. An unknown key is ignored."""
        self._ends.remove(key)
        self._starts.pop(key, None)

    def pop_outdated(self, unix_now: float) -> Iterator[str]:
        """Yield the keys of the results that may be wrong at `unix_now`. Call `track` or `forget` for each."""
        if unix_now < self._latest_start:
            self._latest_start = unix_now
            yield from [key for key, start in self._starts.items() if start > unix_now]
        yield from self._ends.pop_due(unix_now)
