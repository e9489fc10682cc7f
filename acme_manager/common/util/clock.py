"""Implements the Clock port with the system clock."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from datetime import UTC, datetime

OBSERVATION_WINDOW_SECONDS = 23 * 3600.0  # under a day, so that nodes that restart nightly reach it
_MIN_READING_INTERVAL_SECONDS = 600.0  # between two stored readings
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class SystemClock:
    """The system clock, with the earliest readings of this clock and its peers during the last day.

    If `sample_clocks` is never called, `certainly_passed_time` stays at the start of 1970.
    """

    def __init__(self) -> None:
        self._first_reading_at = 0.0
        self._last_reading_at = 0.0
        self._earliest_readings: deque[tuple[float, datetime]] = deque()  # each is earlier than all subsequent readings

    def add_reading(self, monotonic_time: float, wall_time: datetime) -> None:
        """Record a wall-clock reading that was taken at a monotonic time, in seconds."""
        if not self._earliest_readings:
            self._first_reading_at = monotonic_time
        self._last_reading_at = monotonic_time
        while self._earliest_readings and self._earliest_readings[-1][1] >= wall_time:
            self._earliest_readings.pop()
        if (
            not self._earliest_readings
            or monotonic_time - self._earliest_readings[-1][0] >= _MIN_READING_INTERVAL_SECONDS
        ):
            self._earliest_readings.append((monotonic_time, wall_time))
        while (
            len(self._earliest_readings) > 1
            and self._earliest_readings[1][0] <= monotonic_time - OBSERVATION_WINDOW_SECONDS
        ):
            self._earliest_readings.popleft()

    def certainly_passed_time(self) -> datetime:
        """Return the earliest reading of the last day, or the start of 1970 if the readings cover less than a day."""
        return (
            self._earliest_readings[0][1]
            if self._last_reading_at - self._first_reading_at >= OBSERVATION_WINDOW_SECONDS
            else _EPOCH
        )

    def now(self) -> datetime:
        """Return the current time in UTC."""
        return datetime.now(UTC)  # noqa: TID251 the only adapter that may read the system clock

    def sample_clocks(self, monotonic_time: float, peer_times: Iterable[datetime] = ()) -> None:
        """Record the earliest time among this clock and its peers. Call this every few seconds."""
        self.add_reading(monotonic_time, min([self.now(), *peer_times]))
