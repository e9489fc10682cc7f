"""Simulates fleet replacement at CAs with different rate limits: orders run as fast as allowed, and none fails."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.limits.ca_rate_limits import INITIAL_CONCURRENT_ORDERS, CaRequestRates, get_ca_request_rates
from acme_manager.server.issuance.client import CaRetryPolicy
from acme_manager.server.issuance.rate_limiter import (
    AdaptiveOrderConcurrency,
    AdaptiveRateLimiter,
    compute_connection_limit,
)
from tests.fakes.limits import Gate

STEPS = (0.0, 0.0, 2.0, 1.0, 0.1, 0.1, 0.0)  # seconds before each request of an order: DNS, the CA's validation, polls
HOUR, TURN = 3600.0, -1.0


class Fleet:
    """Places orders as the renewals do, at the pace of the server."""

    def __init__(self, ca: Gate, speed: CaRequestRates, orders: int) -> None:
        self.ca, self.left, self.issued, self.failed = ca, orders, 0, 0
        self.now = self.max_duration = 0.0
        self.pace, self.load = (
            AdaptiveRateLimiter(rate=speed.start, max_rate=speed.max_rate),
            AdaptiveOrderConcurrency(max_limit=500, limit=INITIAL_CONCURRENT_ORDERS),
        )
        self._start_rate, self._rules = speed.start, CaRetryPolicy.from_config(CommonConfig())
        self._backoff = Backoff(self._rules.wait_min, self._rules.wait_max)
        self._open = self._busy = 0  # orders, and connections
        self._waiting: deque[Iterator[float]] = deque()  # for a connection
        self._line: deque[Iterator[float]] = deque()  # for their turn
        self._events: list[tuple[float, int, Iterator[float]]] = []
        self._numbers = itertools.count()

    def run(self, until: Callable[[], bool] = lambda: False) -> None:
        """Place all orders, or stop earlier."""
        self._place()
        while self._events and not until():
            self.now, _, process = heapq.heappop(self._events)
            pause = next(process, None)
            if pause is not None and pause >= 0:
                self._later(pause, process)
            elif pause is not None:
                self._waiting.append(process)
                self._connect()

    def _later(self, pause: float, process: Iterator[float]) -> None:
        heapq.heappush(self._events, (self.now + pause, next(self._numbers), process))

    def _connect(self) -> None:
        while self._waiting and self._busy < compute_connection_limit(self.pace.rate, self._start_rate):
            self._busy += 1
            self._line.append(self._waiting.popleft())
            if len(self._line) == 1:
                self._later(0.0, self._turns())

    def _turns(self) -> Iterator[float]:
        """Send one request after the other."""
        while self._line:
            while wait := self.pace.try_acquire(self.now):
                yield wait
            self._later(0.0, self._line.popleft())

    def _place(self) -> None:
        while self.left and self._open < self.load.limit:
            self.left -= 1
            self._open += 1
            self._later(0.0, self._order())

    def _order(self) -> Iterator[float]:
        began, went_well = self.now, True
        for pause in STEPS:
            yield pause
            for retry in range(self._rules.max_retries + 1):
                yield TURN
                accepted, seconds = self.ca.answer(self.now)
                yield seconds
                self._busy -= 1
                if accepted:
                    self.pace.record_success(self.now, requests_queued=bool(self._line))
                else:
                    self.pace.record_overload(self.now, self.ca.retry_after)
                self._connect()
                if accepted:
                    break
                yield self.ca.retry_after or self._backoff.get_delay(retry)
            else:
                went_well = False
                break
        if went_well:
            self.issued += 1
            self.load.record_successful_order(
                self.now - began, all_slots_busy=self._open >= self.load.limit, queued_requests=len(self._waiting)
            )
        else:
            self.failed += 1
            self.load.record_overload()
        self.max_duration = max(self.max_duration, self.now - began)
        self._open -= 1
        self._place()


PRIVATE = "ca.corp.example"


@pytest.mark.parametrize("orders", [2_000, pytest.param(50_000, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("host", "ca"),
    [
        (PRIVATE, {"rate": 10**6, "burst": 10**6, "cores": 4}),
        ("acme-v02.api.letsencrypt.org", {"rate": 250, "burst": 125, "retry_after": 60}),
    ],
)
def test_a_fleet_is_replaced_within_an_hour_where_the_ca_allows_it(
    host: str, ca: Mapping[str, Any], orders: int
) -> None:
    fleet = Fleet(Gate(**ca), get_ca_request_rates(host), orders)
    fleet.run()
    assert (fleet.issued, fleet.ca.refused) == (orders, 0)
    assert fleet.now < 120 + (HOUR - 120) * orders / 50_000
    assert fleet.load.limit < 500


@pytest.mark.parametrize(
    ("host", "ca"),
    [
        ("acme.zerossl.com", Gate(rate=7, burst=7)),
        (PRIVATE, Gate(rate=7, burst=7)),  # one like that which nobody knows
        (PRIVATE, Gate(rate=40, burst=20, retry_after=5)),
        ("acme-v02.api.letsencrypt.org", Gate(rate=250, burst=125, retry_after=60)),
    ],
)
def test_slower_ca_causes_no_failures_and_most_capacity_is_used(host: str, ca: Gate) -> None:
    fleet = Fleet(ca, get_ca_request_rates(host), 10**6)
    fleet.run(until=lambda: fleet.now > HOUR / 4 or ca.answered > 12_000)
    assert fleet.failed == 0
    assert fleet.max_duration < 60
    assert ca.refused <= ca.answered / 100
    assert ca.answered >= 0.5 * ca.rate * fleet.now
