"""Accesses mounted folders without waiting for a file server that hangs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import trio

from acme_manager.common.util.concurrency import raise_on_timeout

T = TypeVar("T")


class MountAccess:
    """Runs blocking operations in threads. A hanging thread can't be stopped, so each folder gets at most one."""

    def __init__(self) -> None:
        self._limiters: dict[Path, trio.CapacityLimiter] = {}

    async def run(self, folder: Path, operation: Callable[[], T], timeout_seconds: float) -> T:
        """Return the result of an operation on a folder. Raises OSError, also after the timeout."""
        limiter = self._limiters.setdefault(folder, trio.CapacityLimiter(1))
        timeout_error = OSError("the folder's file system does not respond")
        if not limiter.available_tokens:
            raise timeout_error
        with raise_on_timeout(timeout_seconds, timeout_error):
            return await trio.to_thread.run_sync(operation, abandon_on_cancel=True, limiter=limiter)
