"""Exponential backoff: retry delays that grow with each failure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import msgspec

_ENOUGH = 50  # delays stop growing here, which prevents an overflow


class Pauses(msgspec.Struct, frozen=True):
    """A sequence of retry delays in seconds. Each is `growth_factor` times the previous delay, up to `max_delay`."""

    first: float
    most: float
    growth: float = 2.0

    def after(self, earlier: int) -> float:
        """Return the delay that follows the given number of earlier delays."""
        return min(self.first * self.growth ** min(earlier, _ENOUGH), self.most)

    def __iter__(self) -> Iterator[float]:
        """Yield the delays endlessly."""
        return map(self.after, count())
