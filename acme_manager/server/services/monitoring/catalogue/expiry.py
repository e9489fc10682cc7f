"""Counts certificates by when they expire, for the Overview page."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.alerts.forecast import NEVER
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow, iter_row_batches

WEEK = timedelta(weeks=1)
_WEEK_COUNT = 13  # covers a new certificate with a lifetime of 90 days


class ExpiryWeek(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates that expire in the week from `start`: their `total`, and those of them with a problem."""

    start: datetime
    total: int
    with_problem: int


class ExpirySummary(msgspec.Struct, frozen=True, kw_only=True):
    """When certificates expire. The first of the `weeks` starts at midnight today, and `later` counts the rest."""

    weeks: Sequence[ExpiryWeek]
    later: int


async def summarize_expiry(rows: Sequence[CatalogueRow], now: datetime) -> ExpirySummary:
    """Count certificates by their expiry. Weeks start in the time zone of `now`, and are all equally long."""
    first_day = now.replace(hour=0, minute=0, second=0, microsecond=0).timestamp()
    week_seconds = WEEK.total_seconds()
    by_week = Counter[float]()
    problem_rows = list[CatalogueRow]()
    async for batch in iter_row_batches(rows):
        by_week.update([(row.expires - first_day) // week_seconds for row in batch if row.expires < NEVER])
        problem_rows += [row for row in batch if row.health.reasons and row.expires < NEVER]
    problems_by_week = Counter[float]()
    async for batch in iter_row_batches(problem_rows):
        problems_by_week.update([(row.expires - first_day) // week_seconds for row in batch])
    return ExpirySummary(
        weeks=[
            ExpiryWeek(
                start=datetime.fromtimestamp(first_day + index * week_seconds, now.tzinfo),
                total=by_week[index],
                with_problem=problems_by_week[index],
            )
            for index in range(_WEEK_COUNT)
        ],
        later=sum(count for index, count in by_week.items() if index >= _WEEK_COUNT),
    )
