"""Logs a recurring error only when its reason changes."""

from __future__ import annotations

import logging

import attrs
from structlog.typing import FilteringBoundLogger


@attrs.define(eq=False, repr=False)
class DeduplicatingErrorLogger:
    """Logs a failure whenever its reason changes, and logs the recovery once."""

    _log: FilteringBoundLogger
    _event: str
    _level: int = logging.WARNING
    reason: str = attrs.field(default="", init=False)

    def log_failure(self, error: Exception, **fields: object) -> None:
        """Log an error, unless its message is the same as the previous one."""
        reason = str(error)
        if self.reason != reason:
            self.reason = reason
            self._log.log(self._level, self._event, error=error, **fields)

    def log_recovery(self) -> None:
        """Log the recovery, if a failure was logged before."""
        if self.reason:
            self._log.info("recovered from an earlier failure", after=self._event, resolved=True)
            self.reason = ""
