"""Limits the checks that users cause, because adding and removing endpoints could otherwise scan all ports."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import trio

from acme_manager.common.errors import RateLimited
from acme_manager.domain.limits.sizes import MAX_ENDPOINTS_PER_OWNER

_PERIOD_SECONDS = 3600.0
_MAX_CHECKS_PER_PERIOD = 2 * MAX_ENDPOINTS_PER_OWNER
_MAX_CONCURRENT_CHECKS = 4
_BUSY_RETRY_SECONDS = 5.0


class CheckBudget:
    """Counts each owner's unscheduled checks in the leader's memory."""

    def __init__(self) -> None:
        self._period_end = -math.inf
        self._counts = Counter[str]()
        self._running = Counter[str]()

    def charge(self, owner: str, checks: int) -> None:
        """Count checks. Raises RateLimited."""
        now = trio.current_time()
        if now >= self._period_end:
            self._period_end = now + _PERIOD_SECONDS
            self._counts.clear()
        if self._counts[owner] + checks > _MAX_CHECKS_PER_PERIOD:
            raise RateLimited(
                f"'{owner}' can add, change or manually check {_MAX_CHECKS_PER_PERIOD:,} endpoints per hour: try again "
                "later. Scheduled checks continue",
                self._period_end - now,
            )
        self._counts[owner] += checks

    @contextmanager
    def admit_manual_check(self, owner: str) -> Iterator[None]:
        """Count a check that runs during the block. Raises RateLimited."""
        if self._running[owner] >= _MAX_CONCURRENT_CHECKS:
            raise RateLimited(
                f"{_MAX_CONCURRENT_CHECKS} manual checks of '{owner}' are in progress: try again when one has finished",
                _BUSY_RETRY_SECONDS,
            )
        self.charge(owner, 1)
        self._running[owner] += 1
        try:
            yield
        finally:
            self._running -= Counter([owner])
