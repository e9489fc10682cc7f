"""Retries the storage reads that a new leader needs before it can work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import structlog
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
)
from acme_manager.common.util.backoff import Backoff

_log = structlog.get_logger(__name__)

T = TypeVar("T")
_BACKOFF = Backoff(0.5, 10.0)


async def retry_forever(step: Callable[[], Awaitable[T]]) -> T:
    """Run a step until it succeeds. Log each AcmeManagerError, and retry with backoff."""
    delays = iter(_BACKOFF)
    while True:
        try:
            return await step()
        except AcmeManagerError as error:
            delay = next(delays)
            _log.error(
                "can't load certificates and tokens from storage, will retry. Check that storage is reachable and "
                "unsealed",
                error=error,
                retry_in=delay,
            )
            await trio.sleep(delay)
