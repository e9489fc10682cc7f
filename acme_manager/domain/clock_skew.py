"""Protects stored timestamps against a clock that was wrong when they were recorded, even if only for a minute.

Code that stores a deadline also stores when it did so, or knows the longest possible wait. A value that was recorded by
a clock that was ahead counts as unknown, and is determined again. Times are in Unix seconds.
"""

from __future__ import annotations

CLOCK_ATTRIBUTE = "clock"  # the node attribute with the node's wall-clock time, in Unix seconds
TOLERATED_CLOCK_SKEW_SECONDS = 300.0  # tolerated difference between the clocks of machines
_MIN_CLOCK_JUMP_SECONDS = 60.0  # smaller jumps are ignored: they delay due work by no more than this


def is_recorded_in_future(recorded_at: float, unix_now: float) -> bool:
    """Return True if the time of a past event lies in the future, so a clock that was ahead must have recorded it."""
    return recorded_at > unix_now + TOLERATED_CLOCK_SKEW_SECONDS


def should_wait_until(deadline: float, unix_now: float, max_wait_seconds: float) -> bool:
    """Return True if the deadline is in the future, but no further away than the longest possible wait."""
    return unix_now < deadline <= unix_now + max_wait_seconds + TOLERATED_CLOCK_SKEW_SECONDS


class ClockJumpDetector:
    """Detects that the clock was set, or that the machine was suspended, which stops Linux's monotonic clock."""

    def __init__(self) -> None:
        self._offset: float | None = None

    def measure_jump(self, wall_time: float, monotonic_time: float) -> float:
        """Return by how many seconds the wall clock has jumped ahead since the last call; 0.0 if it has not jumped."""
        offset = wall_time - monotonic_time
        jump = 0.0 if self._offset is None else offset - self._offset
        if self._offset is not None and abs(jump) < _MIN_CLOCK_JUMP_SECONDS:
            return 0.0
        self._offset = offset
        return jump
