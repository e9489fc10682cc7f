"""The share of each budget for orders that automatic sync leaves to renewals and people."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta

from acme_manager.domain.limits.ca_budget import (
    BudgetLedger,
    PlannedOrder,
    RateLimitBucket,
    compute_order_delay,
    list_charged_buckets,
    list_checked_buckets,
)
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits

AUTOMATIC_RESERVE_SHARE = 0.2  # above INTERACTIVE_RESERVE_SHARE, so that scheduled renewals have room too


def compute_automatic_weekly_limit(weekly_limit: int) -> int:
    """Return the part of a team's weekly order limit that automatic orders may fill. A limit of 1 has no reserve."""
    return max(1, math.floor(weekly_limit * (1 - AUTOMATIC_RESERVE_SHARE)))


class AutomaticOrderBatch:
    """Decides for one order after another whether it leaves the reserve of a CA's rate limits."""

    def __init__(self, limits: CaRateLimits, ledger: BudgetLedger, now: datetime) -> None:
        self._limits = limits
        self._ledger = ledger
        self._now = now
        self._needed_tokens = Counter[RateLimitBucket]()

    def add(self, orders: Iterable[PlannedOrder]) -> None:
        """Count orders that will be placed, and that the ledger does not have yet."""
        for order in orders:
            self._needed_tokens.update(list_charged_buckets(self._limits, order))

    def compute_delay(self, order: PlannedOrder) -> tuple[timedelta, str]:
        """Return how long one more order has to wait, and the limit or pause that delays it; empty without a delay."""
        delays = [compute_order_delay(self._limits, self._ledger, order, self._now)]
        for bucket in list_checked_buckets(self._limits, order):
            limit = self._limits.get_limit(bucket.kind)
            if limit is None:
                continue
            full_at = self._ledger.get(bucket.key, self._now)
            count = self._needed_tokens[bucket] + 1
            delay = limit.compute_wait_for_tokens(full_at, self._now, count, reserve=AUTOMATIC_RESERVE_SHARE)
            delays.append((delay, f"the limit is {bucket.describe_limit(limit)}"))
        return max(delays, key=lambda delay_and_reason: delay_and_reason[0])
