"""How fast a CA can be asked, and how many orders it works on at once: learnt from its answers.

Times are monotonic seconds.
"""

from __future__ import annotations

import math

import attrs

from acme_manager.domain.rate_limits import FEW_ORDERS

_GROWTH = 0.1  # requests per second that each answer adds while requests wait: a tenth per second
_KEPT = 0.85  # share of a rate that was too much, to which we keep afterwards
_REST = 600.0  # seconds until we try more than that again
_TOGETHER = 2.0  # seconds: refusals that are this close have the same cause
_HOLD = 10.0  # seconds; if a busy CA asks for less, all requests wait: more means that it is away, as each will learn
_CONNECTIONS, MOST_CONNECTIONS = 8, 64
_INSTANT = 1e-6  # seconds: what rounding may leave of a wait
_BURST = 8  # the part of a second's requests that may be sent at once
_LONG, _TOO_LONG = 60.0, 120.0  # seconds of an order: with more or as many at once, some might run out of time


def connections(rate: float, start: float) -> int:
    """Return how many connections to use at once: more only to a CA that takes more than most do."""
    return min(round(_CONNECTIONS * max(1.0, rate / start)), MOST_CONNECTIONS)


@attrs.define(kw_only=True, eq=False)
class Pace:
    """The requests per second to a CA: a token bucket whose rate grows while requests wait and the CA is well."""

    rate: float
    most: float
    _at: float = -math.inf  # when `_left` was true; later than now while the CA wants to be left alone
    _left: float = 0.0
    _limit: float = math.inf  # what we keep to until `_try_at`, after a refusal
    _try_at: float = 0.0
    _slowed_at: float = -math.inf

    def take(self, now: float) -> float:
        """Count a request that is sent now, and return 0; or return how many seconds to wait before it."""
        tokens = min(max(1.0, self.rate / _BURST), self._left + max(0.0, now - self._at) * self.rate)
        wait = max(self._at - now, (1 - tokens) / self.rate)
        if wait > _INSTANT:
            return wait
        self._left, self._at = tokens - 1, max(now, self._at)
        return 0.0

    def answered(self, now: float, *, others_wait: bool) -> None:
        """Learn from an answer that the CA is well."""
        if now >= self._try_at:
            self._limit = math.inf
        if others_wait:
            self.rate = max(self.rate, min(self.rate + _GROWTH, self._limit, self.most))

    def refused(self, now: float, wait: float = 0.0) -> None:
        """Learn from an answer that the CA is too busy, and wants to be left alone for some seconds."""
        if now < self._slowed_at + _TOGETHER:
            return
        self._slowed_at, self._try_at, self._limit = now, now + _REST, self.rate * _KEPT
        self.rate = max(1.0, self.rate / 2)
        self._left, self._at = 0.0, max(self._at, now + (wait if wait <= _HOLD else 0.0))


@attrs.define(kw_only=True, eq=False)
class OrdersAtOnce:
    """How many orders a CA works on at once: more while all are in use, and their requests hardly wait."""

    most: int
    number: int

    def done(self, seconds: float, *, full: bool, waiting: int) -> None:
        """Learn from an order that went well. `full`: all were in use; `waiting`: how many requests wait for others."""
        if waiting > self.number / 2 or seconds > _TOO_LONG:
            self.number = max(self.number - 1, self._least)
        elif full and seconds <= _LONG:
            self.number = min(self.number + 1, self.most)

    def refused(self) -> None:
        """Learn from an order that the CA was too busy for."""
        self.number = max(self.number // 2, self._least)

    @property
    def _least(self) -> int:
        return min(FEW_ORDERS, self.most)
