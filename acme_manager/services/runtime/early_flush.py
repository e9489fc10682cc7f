"""Stores periodically written observations ahead of time, when a crash must not lose a change of state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from acme_manager.errors import AcmeManagerError
from acme_manager.util.concurrency import WakeupEvent

_MIN_INTERVAL_SECONDS = 2.0


class EarlyFlush:
    """Flushes a collection in the background, so that no request or check waits for storage."""

    def __init__(self, flush: Callable[[], Awaitable[None]]) -> None:
        self._flush = flush
        self._requested = WakeupEvent()

    def request(self) -> None:
        """Start a flush now, or shortly after the previous flush."""
        self._requested.notify()

    async def run_forever(self) -> None:
        """As the leader, run the requested flushes. Never returns."""
        while True:
            await self._requested.wait()
            with suppress(AcmeManagerError):  # the periodic write retries, and reports errors that last
                await self._flush()
            await trio.sleep(_MIN_INTERVAL_SECONDS)
