"""Limits concurrent changes at a DNS provider, and retries temporary failures with backoff."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf

import attrs
import structlog
import trio

from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import FastAcquire

_log = structlog.get_logger(__name__)


# A locked database, a rate limit and a restart are indistinguishable here: the change succeeds a moment later.
_MAX_CONCURRENT_CHANGES = 64
_TRANSIENT_CAUSE = "unavailable"  # the `cause` of a DnsFailed that is worth a retry
_RETRY_BACKOFF = Backoff(0.2, 15.0)
_MAX_RETRY_AFTER_SECONDS = 900.0  # even if the provider asks for more: its limit may be raised meanwhile
_RAMP_UP_INTERVAL_SECONDS = 300.0  # concurrency doubles after this long without a failure


@attrs.define(eq=False)
class DnsProviderRateLimiter:
    """Adapts the concurrency of changes for one provider and one set of credentials, across all orders."""

    max_concurrency: int = _MAX_CONCURRENT_CHANGES
    _slots: trio.CapacityLimiter = attrs.field(
        factory=lambda: trio.CapacityLimiter(_MAX_CONCURRENT_CHANGES), init=False
    )
    _peak_concurrency: int = attrs.field(default=0, init=False)  # since the limit was last set
    _ramp_up_at: float = attrs.field(default=inf, init=False)
    _last_success_at: float = attrs.field(default=-inf, init=False)
    _blocked_until: float = attrs.field(default=-inf, init=False)
    _block_reason: str = attrs.field(default="", init=False)  # the error that had a `retry_after`

    async def run_change_with_retries(
        self,
        change: Callable[[], Awaitable[None]],
        retry_timeout: float,
        on_retry: Callable[[DnsFailed], None] = lambda _error: None,
    ) -> None:
        """Make a change, and retry transient failures until no change has succeeded for `retry_timeout` seconds.

        `on_retry` gets each failure that delays the change. Raises the last DnsFailed.
        """
        started_at = inf
        delays = iter(_RETRY_BACKOFF)
        while True:
            async with FastAcquire(self._slots):
                started_at = min(started_at, trio.current_time())  # the wait for a slot does not count
                failure = await self._attempt_change(change, self._compute_retry_deadline(started_at, retry_timeout))
            if failure is None:
                return
            delay = next(delays)
            retry_at = trio.current_time() + max(delay, failure.retry_after or 0.0)
            if failure.cause != _TRANSIENT_CAUSE or retry_at >= self._compute_retry_deadline(started_at, retry_timeout):
                raise failure
            _log.info(
                "DNS provider rejected a TXT record change; retrying automatically", error=str(failure), pause=delay
            )
            on_retry(failure)
            await trio.sleep_until(retry_at)

    def get_error_if_blocked_until(self, deadline: float) -> DnsFailed | None:
        """Return the provider's error if the provider accepts no changes before `deadline`, a Trio time."""
        if self._blocked_until < deadline:
            return None
        return DnsFailed(
            self._block_reason, cause=_TRANSIENT_CAUSE, retry_after=self._blocked_until - trio.current_time()
        )

    async def _attempt_change(self, change: Callable[[], Awaitable[None]], deadline: float) -> DnsFailed | None:
        blocked_error = self.get_error_if_blocked_until(deadline)
        if blocked_error:
            return blocked_error
        if self._blocked_until > trio.current_time():
            await trio.sleep_until(self._blocked_until)
        limit_at_start = self.max_concurrency
        self._peak_concurrency = max(self._peak_concurrency, int(self._slots.borrowed_tokens))
        try:
            await change()
        except DnsFailed as error:
            if error.cause == _TRANSIENT_CAUSE:
                self._reduce_concurrency(limit_at_start, error)
            return error
        self._last_success_at = trio.current_time()
        if self._last_success_at >= self._ramp_up_at:
            self._set_concurrency_limit(min(2 * self.max_concurrency, _MAX_CONCURRENT_CHANGES))
        return None

    def _compute_retry_deadline(self, started_at: float, retry_timeout: float) -> float:
        return max(started_at, self._last_success_at) + retry_timeout

    def _reduce_concurrency(self, limit_at_start: int, failure: DnsFailed) -> None:
        """Halve the concurrency, but only once for all changes that started under the same limit."""
        if limit_at_start <= self.max_concurrency:
            self._set_concurrency_limit(max(1, self._peak_concurrency // 2))
        if failure.retry_after:
            block_seconds = min(failure.retry_after, _MAX_RETRY_AFTER_SECONDS)
            self._blocked_until = trio.current_time() + block_seconds
            self._block_reason = str(failure)

    def _set_concurrency_limit(self, max_concurrency: int) -> None:
        self.max_concurrency = max_concurrency
        self._slots.total_tokens = max_concurrency
        self._peak_concurrency = 0
        self._ramp_up_at = (
            trio.current_time() + _RAMP_UP_INTERVAL_SECONDS if max_concurrency < _MAX_CONCURRENT_CHANGES else inf
        )
