"""Exponential backoff: retry delays that grow with each failure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import msgspec

_ENOUGH = 50  # pauses after which the next is as long: no number gets too large


class Pauses(msgspec.Struct, frozen=True):
    """Pauses in seconds. Each is `growth` times as long as the one before it, up to `most`."""

    first: float
    most: float
    growth: float = 2.0

    def after(self, earlier: int) -> float:
        """Return the pause that follows so many others."""
        return min(self.first * self.growth ** min(earlier, _ENOUGH), self.most)

    def __iter__(self) -> Iterator[float]:
        """Yield them all, without an end."""
        return map(self.after, count())
