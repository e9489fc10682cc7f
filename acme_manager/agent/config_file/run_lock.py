"""Keeps a running agent from deploying a service at the same time as the command that has just configured it."""

from __future__ import annotations

import fcntl
import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress

import trio

_LOCK_TIMEOUT_SECONDS = 180.0
_POLL_INTERVAL_SECONDS = 0.2


@asynccontextmanager
async def lock_config_for_run(config_path: str, *, exclusive: bool) -> AsyncIterator[None]:
    """Lock the configuration file. Ordinary runs share the lock.

    A run that can't get the lock proceeds anyway, because a missed renewal is worse than a second reload.
    """
    with ExitStack() as descriptors:
        with suppress(OSError), trio.move_on_after(_LOCK_TIMEOUT_SECONDS):
            descriptor = await trio.to_thread.run_sync(os.open, config_path, os.O_RDONLY | os.O_NONBLOCK)
            descriptors.callback(os.close, descriptor)
            await _acquire_lock(descriptor, fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH)
        yield


async def _acquire_lock(descriptor: int, mode: int) -> None:
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
            return
        await trio.sleep(_POLL_INTERVAL_SECONDS)
