"""Limits concurrent changes at a DNS provider, and retries temporary failures with backoff."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf

import attrs
import structlog
import trio

from acme_manager.errors import DnsFailed
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import Turn

_log = structlog.get_logger(__name__)


# A locked database, a rate limit and a restart are indistinguishable here: the change succeeds a moment later.
_MOST = 64
_PASSING = "unavailable"  # the `cause` of a DnsFailed that is worth a retry
_PAUSES = Pauses(0.2, 15.0)
_LONGEST_REST = 900.0  # even if the provider asks for more: its limit may be raised meanwhile
_CAREFUL = 300.0  # concurrency doubles after this long without a failure


@attrs.define(eq=False)
class DnsPace:
    """Adapts the concurrency of changes for one provider and one set of credentials, across all orders."""

    at_once: int = _MOST
    _slots: trio.CapacityLimiter = attrs.field(factory=lambda: trio.CapacityLimiter(_MOST), init=False)
    _busiest: int = attrs.field(default=0, init=False)  # since the limit was last set
    _more_at: float = attrs.field(default=inf, init=False)
    _succeeded_at: float = attrs.field(default=-inf, init=False)
    _closed_until: float = attrs.field(default=-inf, init=False)
    _why: str = attrs.field(default="", init=False)  # the error that had a `retry_after`

    async def make(self, change: Callable[[], Awaitable[None]], patience: float) -> None:
        """Make a change, and retry transient failures until no change has succeeded for `retry_timeout` seconds.

        Raises the last DnsFailed.
        """
        started_at = inf
        delays = iter(_PAUSES)
        while True:
            async with Turn(self._slots):
                started_at = min(started_at, trio.current_time())  # the wait for a slot does not count
                failure = await self._try(change, self._end_of(started_at, patience))
            if failure is None:
                return
            delay = next(delays)
            retry_at = trio.current_time() + max(delay, failure.retry_after or 0.0)
            if failure.cause != _PASSING or retry_at >= self._end_of(started_at, patience):
                raise failure
            _log.info(
                "DNS provider rejected a TXT record change; retrying automatically", error=str(failure), pause=delay
            )
            await trio.sleep_until(retry_at)

    def closed(self, until: float) -> DnsFailed | None:
        """Return the provider's error if the provider accepts no changes before `deadline`, a Trio time."""
        if self._closed_until < until:
            return None
        return DnsFailed(self._why, cause=_PASSING, retry_after=self._closed_until - trio.current_time())

    async def _try(self, change: Callable[[], Awaitable[None]], ends: float) -> DnsFailed | None:
        blocked_error = self.closed(ends)
        if blocked_error:
            return blocked_error
        if self._closed_until > trio.current_time():
            await trio.sleep_until(self._closed_until)
        limit_at_start = self.at_once
        self._busiest = max(self._busiest, int(self._slots.borrowed_tokens))
        try:
            await change()
        except DnsFailed as error:
            if error.cause == _PASSING:
                self._slow_down(limit_at_start, error)
            return error
        self._succeeded_at = trio.current_time()
        if self._succeeded_at >= self._more_at:
            self._set(min(2 * self.at_once, _MOST))
        return None

    def _end_of(self, began: float, patience: float) -> float:
        return max(began, self._succeeded_at) + patience

    def _slow_down(self, limit: int, refusal: DnsFailed) -> None:
        """Halve the concurrency, but only once for all changes that started under the same limit."""
        if limit <= self.at_once:
            self._set(max(1, self._busiest // 2))
        if refusal.retry_after:
            block_seconds = min(refusal.retry_after, _LONGEST_REST)
            self._closed_until = trio.current_time() + block_seconds
            self._why = str(refusal)

    def _set(self, at_once: int) -> None:
        self.at_once = at_once
        self._slots.total_tokens = at_once
        self._busiest = 0
        self._more_at = trio.current_time() + _CAREFUL if at_once < _MOST else inf
