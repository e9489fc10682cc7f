"""Detects that this process was paused, for example by SIGSTOP, a frozen container or heavy swapping.

During a pause, requests wait in the kernel's socket buffers. They look new when the process continues, although their
clients may have given up long ago.
"""

from __future__ import annotations

import math

import trio

# Finds every pause of 5 s, although the periodic task sleeps through up to 0.5 s of the pause. Clients wait longer than
# this, and a busy machine causes shorter delays.
_MIN_PAUSE_SECONDS = 4.5
_BACKLOG_SECONDS = 3.0  # after a pause, for reading the requests that have waited


class PauseDetector:
    """Finds pauses by how late a periodic task wakes up. Without such a task, no pause is found."""

    def __init__(self) -> None:
        self._expected_wake_time = math.inf
        self._last_pause_ended_at = -math.inf

    async def sleep_and_measure_delay(self, seconds: float) -> float:
        """Sleep, and return by how many seconds the wake-up was late."""
        self._expected_wake_time = trio.current_time() + seconds
        try:
            await trio.sleep_until(self._expected_wake_time)
            self._record_pause_if_overdue()
            return self.get_delay(trio.current_time())
        finally:
            self._expected_wake_time = math.inf

    def get_delay(self, now: float) -> float:
        """Return by how many seconds the periodic task is overdue at a Trio time. Any thread may call this method."""
        return max(now - self._expected_wake_time, 0.0)

    def may_have_waited_through_pause(self, received_at: float) -> bool:
        """Return True if what this process has read at a Trio time may have been sent before the last pause ended."""
        self._record_pause_if_overdue()  # the caller may run before the periodic task
        return received_at < self._last_pause_ended_at + _BACKLOG_SECONDS

    def _record_pause_if_overdue(self) -> None:
        now = trio.current_time()
        if self.get_delay(now) >= _MIN_PAUSE_SECONDS:
            self._last_pause_ended_at = now
