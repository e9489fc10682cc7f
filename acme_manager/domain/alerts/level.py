"""The definition of "worse", by which a silence ends and a notification is repeated."""

from __future__ import annotations

from datetime import datetime

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.health import rate_outage

WARNING_RANK = 0
CRITICAL_RANK = 1
OUTAGE_RANK = 2


class Level(msgspec.Struct, frozen=True, array_like=True):
    """How bad a problem or an alert is. `escalated_at` is the latest expiry in Unix seconds, or 0."""

    rank: int
    escalated_at: int

    def is_worse_than(self, other: Level) -> bool:
        """Return True if this level has a higher rank or a later escalation."""
        return self.rank > other.rank or self.escalated_at > other.escalated_at


def compute_level(
    severity: Severity, outage_at: datetime | None, escalated_at: datetime | None, now: datetime
) -> Level:
    """Return the present level. An imminent outage is critical."""
    rank = WARNING_RANK
    if outage_at is not None and outage_at <= now:
        rank = OUTAGE_RANK
    elif Severity.BAD in {severity, rate_outage(outage_at, now)}:
        rank = CRITICAL_RANK
    return Level(rank, int(escalated_at.timestamp()) if escalated_at else 0)
