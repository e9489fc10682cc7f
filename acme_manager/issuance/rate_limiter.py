"""Adapts the request rate and the number of concurrent orders to a CA's responses.

Times are monotonic seconds.
"""

from __future__ import annotations

import math

import attrs

from acme_manager.domain.rate_limits import FEW_ORDERS

_GROWTH = 0.1  # requests per second, added per response while requests are queued: 10 % growth per second
_KEPT = 0.85  # after an overload, the rate stays below this share of the rate that caused it
_REST = 600.0  # until a higher rate is tried again
_TOGETHER = 2.0  # rejections within this time have the same cause
# A Retry-After up to this long holds back all requests. A longer one means that the CA is down, which each request
# finds out for itself.
_HOLD = 10.0
_CONNECTIONS = 8
MOST_CONNECTIONS = 64
_INSTANT = 1e-6  # for rounding errors
_BURST = 8  # an eighth of one second's requests may be sent at once
# Order durations beyond which concurrency stops growing, and shrinks. Otherwise some orders might time out.
_LONG = 60.0
_TOO_LONG = 120.0


def connections(rate: float, start: float) -> int:
    """Return the number of concurrent connections, which grows only once a CA accepts more than the initial rate."""
    return min(round(_CONNECTIONS * max(1.0, rate / start)), MOST_CONNECTIONS)


@attrs.define(kw_only=True, eq=False)
class Pace:
    """A token bucket for requests to a CA, whose rate grows while requests are queued and the CA is healthy."""

    rate: float
    most: float
    _at: float = -math.inf  # when `_tokens` was computed; in the future during a Retry-After
    _left: float = 0.0
    _limit: float = math.inf  # applies after an overload, until `_ceiling_expires_at`
    _try_at: float = 0.0
    _slowed_at: float = -math.inf

    def take(self, now: float) -> float:
        """Take a token for a request and return 0, or return the seconds to wait for a token."""
        capacity = max(1.0, self.rate / _BURST)
        elapsed = max(0.0, now - self._at)
        tokens = min(capacity, self._left + elapsed * self.rate)
        wait_seconds = max(self._at - now, (1 - tokens) / self.rate)
        if wait_seconds > _INSTANT:
            return wait_seconds
        self._left = tokens - 1
        self._at = max(now, self._at)
        return 0.0

    def answered(self, now: float, *, others_wait: bool) -> None:
        """Record a response from a healthy CA, and raise the rate if requests are queued."""
        if now >= self._try_at:
            self._limit = math.inf
        if others_wait:
            self.rate = max(self.rate, min(self.rate + _GROWTH, self._limit, self.most))

    def refused(self, now: float, wait: float = 0.0) -> None:
        """Halve the rate because the CA is overloaded, and hold back requests for a short `retry_after` (seconds)."""
        if now < self._slowed_at + _TOGETHER:
            return
        self._slowed_at = now
        self._try_at = now + _REST
        self._limit = self.rate * _KEPT
        self.rate = max(1.0, self.rate / 2)
        hold_seconds = wait if wait <= _HOLD else 0.0
        self._left = 0.0
        self._at = max(self._at, now + hold_seconds)


@attrs.define(kw_only=True, eq=False)
class OrdersAtOnce:
    """The limit for concurrent orders at a CA, which grows while all slots are busy and few requests are queued."""

    most: int
    number: int

    def done(self, seconds: float, *, full: bool, waiting: int) -> None:
        """Adjust the limit by one after a successful order, depending on its duration and the request queue."""
        if waiting > self.number / 2 or seconds > _TOO_LONG:
            self.number = max(self.number - 1, self._least)
        elif full and seconds <= _LONG:
            self.number = min(self.number + 1, self.most)

    def refused(self) -> None:
        """Halve the limit after an order failed because the CA was overloaded."""
        self.number = max(self.number // 2, self._least)

    @property
    def _least(self) -> int:
        return min(FEW_ORDERS, self.most)
