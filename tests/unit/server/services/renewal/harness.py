"""Renewals on an in-memory node whose wall clock follows Trio's clock."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from typing import Any

import attrs
import trio

from acme_manager.common.config.model import CommonConfig, Flags
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.renewal.renewals import RenewalScheduler
from acme_manager.server.services.runtime.background_tasks import (
    Loop,
    wrap_loop_in_context,
)
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import NOW, Harness, open_harness, with_limits

HOUR = 3600.0
DAY = 24 * HOUR


class MovingClock:
    """A clock that starts at NOW and follows Trio's clock, plus the offset `ahead`."""

    def __init__(self) -> None:
        self._began = trio.current_time()
        self.ahead = timedelta()

    def now(self) -> datetime:
        return self.certainly_passed_time() + self.ahead

    def certainly_passed_time(self) -> datetime:
        return NOW + timedelta(seconds=trio.current_time() - self._began)


class FakeBudget:
    """A rate limit budget. `full` is the delay in seconds and the name of the limit that causes it."""

    def __init__(self) -> None:
        self.full: tuple[float, str] = (0.0, "")
        self.query_count = 0

    def forecast_delay(self, _issuer: str, _planned_order: PlannedOrder) -> tuple[float, str]:
        self.query_count += 1
        return self.full

    urgent_delay = forecast_delay

    def reserve(self, _key: str, _issuer: str, _planned_order: PlannedOrder) -> None:
        """Reserve nothing: the test decides the delay."""

    def release(self, _key: str) -> None:
        """Release nothing."""


@attrs.frozen(kw_only=True)
class Renewing:
    harness: Harness
    ca: MemoryCa
    renewals: RenewalScheduler
    plans: RenewalPlanner
    budget: FakeBudget
    run: Loop

    @property
    def failed_rounds(self) -> float | None:
        return self.counted("acme_manager_worker_failures_total", worker="renewal")

    def counted(self, name: str, **labels: str) -> float | None:
        return self.harness.registry.get_sample_value(name, labels)


@asynccontextmanager
async def open_renewing(
    *,
    ari: bool = False,
    common: CommonConfig | None = None,
    storage: MemoryStorage | None = None,
    limits: str = "",
    clock: MovingClock | None = None,
    **options: Any,
) -> AsyncIterator[Renewing]:
    """Set up a leader; the caller starts `run`. `limits` names a rate limit preset that replaces the fake budget."""
    clock = clock or MovingClock()
    flags = Flags(cleanup=True, check_renewal_interval=6 * HOUR)
    async with open_harness(
        storage or MemoryStorage(clock), common=common, clock=clock, flags=flags, **options
    ) as harness:
        ca = harness.ca
        ca.now = clock.now
        ca.said = IssuerMetadata(renewal_info=ari)
        renewals = harness.services.renewal.scheduler
        budget = FakeBudget()
        if limits:
            with_limits(harness.services.settings, limits)
        else:
            renewals._budgets = budget
        renew = harness.base.tasks.on_leader.make_periodic_loop(
            flags.check_renewal_interval, "renewal", renewals.run_once, renewals.wakeup
        )
        yield Renewing(
            harness=harness,
            ca=ca,
            renewals=renewals,
            plans=harness.services.renewal.plans,
            budget=budget,
            run=wrap_loop_in_context(renewals.leadership_term, renew),
        )
