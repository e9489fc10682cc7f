"""Defines the severity levels that certificate conditions, alerts and notifications share."""

from __future__ import annotations

import enum


class Severity(enum.StrEnum):
    """The severity of a condition or an alert, worst first."""

    BAD = "bad"
    WARN = "warn"
    BUSY = "busy"
    QUIET = "quiet"  # no known problem, but not verified either
    GOOD = "good"

    @property
    def needs_attention(self) -> bool:
        """Whether an operator should investigate."""
        return self in {Severity.BAD, Severity.WARN}

    @property
    def rank(self) -> int:
        """The sort position, with the worst severity first."""
        return _RANKS[self]


_RANKS = {severity: rank for rank, severity in enumerate(Severity)}
