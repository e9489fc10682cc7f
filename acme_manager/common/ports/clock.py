"""The interface of the wall clock."""

from __future__ import annotations

from datetime import datetime
from typing import Protocol


class Clock(Protocol):
    """Wall-clock time. Monotonic time needs no port: tests already control `trio.current_time()`."""

    def now(self) -> datetime:
        """Return the current time, timezone-aware, in UTC. It may be wrong, and corrected a minute later."""

    def certainly_passed_time(self) -> datetime:
        """Return a time, about a day ago, that has certainly passed even if the clock is wrong.

        Only data that expired before this time may be destroyed. The result is the start of 1970 until the process has
        run for a day.
        """
