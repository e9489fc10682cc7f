"""Protects stored timestamps against a clock that was wrong when they were recorded, even if only for a minute.

Code that stores a deadline also stores when it did so, or knows the longest possible wait. A value that was recorded by
a clock that was ahead counts as unknown, and is determined again. Times are in Unix seconds.
"""

from __future__ import annotations

CLOCK = "clock"  # the node attribute with the node's wall-clock time, in Unix seconds
SKEW = 300.0  # tolerated difference between the clocks of machines
_STEP = 60.0  # smaller jumps are ignored: they delay due work by no more than this


def is_ahead(noted: float, now: float) -> bool:
    """Return True if the time of a past event lies in the future, so a clock that was ahead must have recorded it."""
    return noted > now + SKEW


def waits(until: float, now: float, longest: float) -> bool:
    """Return True if the deadline is in the future, but no further away than the longest possible wait."""
    return now < until <= now + longest + SKEW


class ClockSteps:
    """Detects that the clock was set, or that the machine was suspended, which stops Linux's monotonic clock."""

    def __init__(self) -> None:
        self._offset: float | None = None

    def step(self, at: float, now: float) -> float:
        """Return by how many seconds the wall clock has jumped ahead since the last call; 0.0 if it has not jumped."""
        offset = at - now
        jump = 0.0 if self._offset is None else offset - self._offset
        if self._offset is not None and abs(jump) < _STEP:
            return 0.0
        self._offset = offset
        return jump
