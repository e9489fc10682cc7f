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


# A database that is locked, a rate limit and a restart look the same from here: a moment later, the change succeeds.
_MOST = 64  # changes at once
_PASSING = "unavailable"  # what DnsFailed calls the cause of a refusal that may pass
_PAUSES = Pauses(0.2, 15.0)
_LONGEST_REST = 900.0  # however long the provider asks for: somebody may raise its limit meanwhile
_CAREFUL = 300.0  # seconds without a refusal after which twice as many changes are made at once


@attrs.define(eq=False)
class DnsPace:
    """The pace of one provider with one set of credentials, for all orders together."""

    at_once: int = _MOST
    _slots: trio.CapacityLimiter = attrs.field(factory=lambda: trio.CapacityLimiter(_MOST), init=False)
    _busiest: int = attrs.field(default=0, init=False)  # changes at once since `at_once` was set
    _more_at: float = attrs.field(default=inf, init=False)
    _succeeded_at: float = attrs.field(default=-inf, init=False)
    _closed_until: float = attrs.field(default=-inf, init=False)
    _why: str = attrs.field(default="", init=False)  # it is closed: the refusal that said when to come again

    async def make(self, change: Callable[[], Awaitable[None]], patience: float) -> None:
        """Make a change. After a passing refusal, make it again, until nothing has succeeded for `patience` seconds.

        Raises DnsFailed with the last refusal.
        """
        began, pauses = inf, iter(_PAUSES)
        while True:
            async with Turn(self._slots):
                began = min(began, trio.current_time())  # it may have waited for others
                refusal = await self._try(change, self._end_of(began, patience))
            if refusal is None:
                return
            pause = next(pauses)
            again_at = trio.current_time() + max(pause, refusal.retry_after or 0.0)
            if refusal.cause != _PASSING or again_at >= self._end_of(began, patience):
                raise refusal
            _log.info(
                "DNS provider rejected a TXT record change; retrying automatically", error=str(refusal), pause=pause
            )
            await trio.sleep_until(again_at)

    def closed(self, until: float) -> DnsFailed | None:
        """Return the provider's own refusal if it takes no changes until then, a trio time."""
        if self._closed_until < until:
            return None
        return DnsFailed(self._why, cause=_PASSING, retry_after=self._closed_until - trio.current_time())

    async def _try(self, change: Callable[[], Awaitable[None]], ends: float) -> DnsFailed | None:
        if closed := self.closed(ends):
            return closed
        if self._closed_until > trio.current_time():
            await trio.sleep_until(self._closed_until)
        limit, self._busiest = self.at_once, max(self._busiest, int(self._slots.borrowed_tokens))
        try:
            await change()
        except DnsFailed as error:
            if error.cause == _PASSING:
                self._slow_down(limit, error)
            return error
        self._succeeded_at = trio.current_time()
        if self._succeeded_at >= self._more_at:
            self._set(min(2 * self.at_once, _MOST))
        return None

    def _end_of(self, began: float, patience: float) -> float:
        return max(began, self._succeeded_at) + patience

    def _slow_down(self, limit: int, refusal: DnsFailed) -> None:
        """Halve the number of changes at once, but only once for all that began under the same `limit`."""
        if limit <= self.at_once:
            self._set(max(1, self._busiest // 2))
        if refusal.retry_after:
            rest = min(refusal.retry_after, _LONGEST_REST)
            self._closed_until, self._why = trio.current_time() + rest, str(refusal)

    def _set(self, at_once: int) -> None:
        self.at_once = self._slots.total_tokens = at_once
        self._busiest = 0
        self._more_at = trio.current_time() + _CAREFUL if at_once < _MOST else inf
