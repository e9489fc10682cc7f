"""Trying again: pauses that grow with each failure, and reasons that are logged once."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import count

import attrs
import msgspec
from structlog.typing import FilteringBoundLogger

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


@attrs.define(eq=False, repr=False)
class Told:
    """Logs why something fails as often as the reason changes, and once that it works again."""

    _log: FilteringBoundLogger
    _event: str
    _level: int = logging.WARNING
    reason: str = attrs.field(default="", init=False)

    def say(self, error: Exception, **facts: object) -> None:
        """Log an error, unless it is the same as before."""
        if self.reason != (reason := str(error)):
            self.reason = reason
            self._log.log(self._level, self._event, error=error, **facts)

    def over(self) -> None:
        """Log that it works, if it did not."""
        if self.reason:
            self._log.info("recovered from an earlier failure", after=self._event, over=True)
            self.reason = ""
