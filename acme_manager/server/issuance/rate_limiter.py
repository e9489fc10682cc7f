"""Adapts the request rate and the number of concurrent orders to a CA's responses.

Times are monotonic seconds.
"""

from __future__ import annotations

import math

import attrs

from acme_manager.domain.limits.ca_rate_limits import INITIAL_CONCURRENT_ORDERS

_RATE_INCREMENT = 0.1  # requests per second, added per response while requests are queued: 10 % growth per second
_RATE_CEILING_FACTOR = 0.85  # after an overload, the rate stays below this share of the rate that caused it
_RATE_CEILING_SECONDS = 600.0  # until a higher rate is tried again
_SAME_OVERLOAD_SECONDS = 2.0  # rejections within this time have the same cause
# A Retry-After up to this long holds back all requests. A longer one means that the CA is down, which each request
# finds out for itself.
_MAX_HOLD_SECONDS = 10.0
_INITIAL_CONNECTIONS = 8
MAX_CA_CONNECTIONS = 64
_WAIT_TOLERANCE_SECONDS = 1e-6  # for rounding errors
_BURST_DIVISOR = 8  # an eighth of one second's requests may be sent at once
# Order durations beyond which concurrency stops growing, and shrinks. Otherwise some orders might time out.
_SLOW_ORDER_SECONDS = 60.0
_TOO_SLOW_ORDER_SECONDS = 120.0


def compute_connection_limit(rate: float, initial_rate: float) -> int:
    """Return the number of concurrent connections, which grows only once a CA accepts more than the initial rate."""
    return min(round(_INITIAL_CONNECTIONS * max(1.0, rate / initial_rate)), MAX_CA_CONNECTIONS)


@attrs.define(kw_only=True, eq=False)
class AdaptiveRateLimiter:
    """A token bucket for requests to a CA, whose rate grows while requests are queued and the CA is healthy."""

    rate: float
    max_rate: float
    _updated_at: float = -math.inf  # when `_tokens` was computed; in the future during a Retry-After
    _tokens: float = 0.0
    _rate_ceiling: float = math.inf  # applies after an overload, until `_ceiling_expires_at`
    _ceiling_expires_at: float = 0.0
    _slowed_at: float = -math.inf

    def try_acquire(self, now: float) -> float:
        """Take a token for a request and return 0, or return the seconds to wait for a token."""
        capacity = max(1.0, self.rate / _BURST_DIVISOR)
        elapsed = max(0.0, now - self._updated_at)
        tokens = min(capacity, self._tokens + elapsed * self.rate)
        wait_seconds = max(self._updated_at - now, (1 - tokens) / self.rate)
        if wait_seconds > _WAIT_TOLERANCE_SECONDS:
            return wait_seconds
        self._tokens = tokens - 1
        self._updated_at = max(now, self._updated_at)
        return 0.0

    def record_success(self, now: float, *, requests_queued: bool) -> None:
        """Record a response from a healthy CA, and raise the rate if requests are queued."""
        if now >= self._ceiling_expires_at:
            self._rate_ceiling = math.inf
        if requests_queued:
            self.rate = max(self.rate, min(self.rate + _RATE_INCREMENT, self._rate_ceiling, self.max_rate))

    def record_overload(self, now: float, retry_after: float = 0.0) -> None:
        """Halve the rate because the CA is overloaded, and hold back requests for a short `retry_after` (seconds)."""
        if now < self._slowed_at + _SAME_OVERLOAD_SECONDS:
            return
        self._slowed_at = now
        self._ceiling_expires_at = now + _RATE_CEILING_SECONDS
        self._rate_ceiling = self.rate * _RATE_CEILING_FACTOR
        self.rate = max(1.0, self.rate / 2)
        hold_seconds = retry_after if retry_after <= _MAX_HOLD_SECONDS else 0.0
        self._tokens = 0.0
        self._updated_at = max(self._updated_at, now + hold_seconds)


@attrs.define(kw_only=True, eq=False)
class AdaptiveOrderConcurrency:
    """The limit for concurrent orders at a CA, which grows while all slots are busy and few requests are queued."""

    max_limit: int
    limit: int

    def record_successful_order(self, duration_seconds: float, *, all_slots_busy: bool, queued_requests: int) -> None:
        """Adjust the limit by one after a successful order, depending on its duration and the request queue."""
        if queued_requests > self.limit / 2 or duration_seconds > _TOO_SLOW_ORDER_SECONDS:
            self.limit = max(self.limit - 1, self._min_limit)
        elif all_slots_busy and duration_seconds <= _SLOW_ORDER_SECONDS:
            self.limit = min(self.limit + 1, self.max_limit)

    def record_overload(self) -> None:
        """Halve the limit after an order failed because the CA was overloaded."""
        self.limit = max(self.limit // 2, self._min_limit)

    @property
    def _min_limit(self) -> int:
        return min(INITIAL_CONCURRENT_ORDERS, self.max_limit)
