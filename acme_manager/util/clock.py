"""The Clock port on the system clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from datetime import UTC, datetime

A_DAY = 23 * 3600.0  # seconds; a node that is restarted every night gets there, too
_APART = 600.0  # seconds between two readings that are kept
_START = datetime(1970, 1, 1, tzinfo=UTC)


class SystemClock:
    """The system clock, and what it and others have shown during the last day.

    Where `look` is never called, nothing has certainly passed.
    """

    def __init__(self) -> None:
        self._began = self._latest = 0.0
        self._lowest: deque[tuple[float, datetime]] = deque()  # each is earlier than all that came later

    def add(self, now: float, at: datetime) -> None:
        """Add a reading, at a monotonic time in seconds."""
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
        """Return the earliest reading of the last day; the start of 1970 if they don't go back that far."""
        return self._lowest[0][1] if self._latest - self._began >= A_DAY else _START

    def now(self) -> datetime:
        """Return the current time in UTC."""
        return datetime.now(UTC)  # noqa: TID251 the only adapter that may

    def look(self, now: float, others: Iterable[datetime] = ()) -> None:
        """Compare it with other clocks, every few seconds. `now` is the monotonic time, in seconds."""
        self.add(now, min([self.now(), *others]))
