"""Counts certificates by when they expire, for the Overview page."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.alerts.forecast import NEVER
from acme_manager.services.catalogue.row import CatalogueRow, iter_row_batches

EXPIRING_SOON_DAYS = 30
WEEK = timedelta(weeks=1)
_WEEK_COUNT = 13  # covers a new certificate with a lifetime of 90 days


class ExpiryWeek(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates that expire in the week from `start`: their `total`, and those of them with a problem."""

    start: datetime
    total: int
    with_problem: int


class ExpirySummary(msgspec.Struct, frozen=True, kw_only=True):
    """When certificates expire. The first of the `weeks` starts at midnight today, and `later` counts those after them.

    `expired` includes the certificates that are valid, but of which a host serves an expired version
    (`expired_on_host`). `expiring_soon` includes those that have expired, as the filter `expiring` does.
    """

    expired: int
    expired_on_host: int
    expiring_soon: int
    expiring_soon_with_problem: int
    weeks: Sequence[ExpiryWeek]
    later: int


async def summarize_expiry(rows: Sequence[CatalogueRow], now: datetime) -> ExpirySummary:
    """Count certificates by their expiry. Weeks start in the time zone of `now`, and are all equally long."""
    timestamp = now.timestamp()
    soon = timestamp + timedelta(days=EXPIRING_SOON_DAYS).total_seconds()
    first_day = now.replace(hour=0, minute=0, second=0, microsecond=0).timestamp()
    week_seconds = WEEK.total_seconds()
    by_week = Counter[float]()
    expiring_count = 0
    problem_rows = list[CatalogueRow]()
    expired_rows = list[CatalogueRow]()
    async for batch in iter_row_batches(rows):
        by_week.update([(row.expires - first_day) // week_seconds for row in batch if row.expires < NEVER])
        expiring_count += sum([row.expires <= soon for row in batch])
        problem_rows += [row for row in batch if row.has_problem and row.expires < NEVER]
        expired_rows += [row for row in batch if row.expires_in_use <= timestamp]
    problems_by_week = Counter[float]()
    async for batch in iter_row_batches(problem_rows):
        problems_by_week.update([(row.expires - first_day) // week_seconds for row in batch])
    return ExpirySummary(
        expired=len(expired_rows),
        expired_on_host=sum(row.expires > timestamp for row in expired_rows),
        expiring_soon=expiring_count,
        expiring_soon_with_problem=sum(row.expires <= soon for row in problem_rows),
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
