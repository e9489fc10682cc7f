"""A loopback address for tests that need fixed ports, such as 80 and 443."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

ADDRESS = f"127.{os.getpid() >> 16 & 127 | 64}.{os.getpid() >> 8 & 255}.{os.getpid() & 127 | 2}"
"""Differs between test runs, but not between the workers of one run."""
_TIMEOUT_SECONDS = 900.0
_POLL_INTERVAL_SECONDS = 0.1


@asynccontextmanager
async def reserve_address() -> AsyncIterator[None]:
    """Wait until no other worker uses ADDRESS. Workers with private networks never wait."""
    with socket.socket(socket.AF_UNIX) as lock:
        with trio.fail_after(_TIMEOUT_SECONDS):
            while not _try_to_lock(lock):  # noqa: ASYNC110 another process sets no event of ours
                await trio.sleep(_POLL_INTERVAL_SECONDS)
        yield


def _try_to_lock(lock: socket.socket) -> bool:
    try:
        lock.bind(f"\0acme-manager-tests-{ADDRESS}")  # each network namespace has its own abstract names
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        return False
    return True
