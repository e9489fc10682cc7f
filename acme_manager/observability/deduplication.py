"""Logs a recurring error only when its reason changes."""

from __future__ import annotations

import logging

import attrs
from structlog.typing import FilteringBoundLogger


@attrs.define(eq=False, repr=False)
class Told:
    """Logs a failure whenever its reason changes, and logs the recovery once."""

    _log: FilteringBoundLogger
    _event: str
    _level: int = logging.WARNING
    reason: str = attrs.field(default="", init=False)

    def say(self, error: Exception, **facts: object) -> None:
        """Log an error, unless its message is the same as the previous one."""
        reason = str(error)
        if self.reason != reason:
            self.reason = reason
            self._log.log(self._level, self._event, error=error, **facts)

    def over(self) -> None:
        """Log the recovery, if a failure was logged before."""
        if self.reason:
            self._log.info("recovered from an earlier failure", after=self._event, over=True)
            self.reason = ""
