"""Implements the Clock port with the system clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from datetime import UTC, datetime

A_DAY = 23 * 3600.0  # under a day, so that nodes that restart nightly reach it
_APART = 600.0  # between two stored readings
_START = datetime(1970, 1, 1, tzinfo=UTC)


class SystemClock:
    """The system clock, with the earliest readings of this clock and its peers during the last day.

    If `sample_clocks` is never called, `certainly_passed_time` stays at the start of 1970.
    """

    def __init__(self) -> None:
        self._began = 0.0
        self._latest = 0.0
        self._lowest: deque[tuple[float, datetime]] = deque()  # each is earlier than all subsequent readings

    def add(self, now: float, at: datetime) -> None:
        """Record a wall-clock reading that was taken at a monotonic time, in seconds."""
        if not self._lowest:
            self._began = now
        self._latest = now
        while self._lowest and self._lowest[-1][1] >= at:
            self._lowest.pop()
        if not self._lowest or now - self._lowest[-1][0] >= _APART:
            self._lowest.append((now, at))
        while len(self._lowest) > 1 and self._lowest[1][0] <= now - A_DAY:
            self._lowest.popleft()

    def passed(self) -> datetime:
        """Return the earliest reading of the last day, or the start of 1970 if the readings cover less than a day."""
        return self._lowest[0][1] if self._latest - self._began >= A_DAY else _START

    def now(self) -> datetime:
        """Return the current time in UTC."""
        return datetime.now(UTC)  # noqa: TID251 the only adapter that may read the system clock

    def look(self, now: float, others: Iterable[datetime] = ()) -> None:
        """Record the earliest time among this clock and its peers. Call this every few seconds."""
        self.add(now, min([self.now(), *others]))
