"""Logs a recurring error only when its reason changes."""

from __future__ import annotations

import logging

import attrs
from structlog.typing import FilteringBoundLogger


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
