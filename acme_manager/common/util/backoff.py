"""Exponential backoff: retry delays that grow with each failure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import msgspec

_MAX_EXPONENT = 50  # delays stop growing here, which prevents an overflow


class Backoff(msgspec.Struct, frozen=True):
    """A sequence of retry delays in seconds. Each is `growth_factor` times the previous delay, up to `max_delay`."""

    initial_delay: float
    max_delay: float
    growth_factor: float = 2.0

    def get_delay(self, previous_retries: int) -> float:
        """Return the delay that follows the given number of earlier delays."""
        return min(self.initial_delay * self.growth_factor ** min(previous_retries, _MAX_EXPONENT), self.max_delay)

    def __iter__(self) -> Iterator[float]:
        """Yield the delays endlessly."""
        return map(self.get_delay, count())
