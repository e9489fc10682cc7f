"""Dates that a clock has noted, and that somebody relies on later. The clock may have been wrong for a minute.

So whoever notes how long to wait also notes when that was, or knows how long it can be. What a clock that was ahead has
noted is not known, and is determined again. Times are in Unix seconds.
"""

from __future__ import annotations

CLOCK = "clock"  # the fact that has what a node's clock shows, in Unix seconds
SKEW = 300.0  # seconds by which the clocks of machines may differ
_STEP = 60.0  # seconds that matter: what is due then waits no longer than that


def is_ahead(noted: float, now: float) -> bool:
    """Return whether a clock that was ahead has noted when something happened: that is yet to come."""
    return noted > now + SKEW


def waits(until: float, now: float, longest: float) -> bool:
    """Return whether to wait until that date, if no wait is longer than `longest` seconds."""
    return now < until <= now + longest + SKEW


class ClockSteps:
    """Notices that the clock was set, or that the machine has slept: Linux's monotonic clock stands still meanwhile."""

    def __init__(self) -> None:
        self._offset: float | None = None

    def step(self, at: float, now: float) -> float:
        """Return by how many seconds the clock, which shows `at`, has jumped ahead since the last call; 0.0 if not.

        `now` is in monotonic seconds.
        """
        offset = at - now
        step = 0.0 if self._offset is None else offset - self._offset
        if self._offset is not None and abs(step) < _STEP:
            return 0.0
        self._offset = offset
        return step
