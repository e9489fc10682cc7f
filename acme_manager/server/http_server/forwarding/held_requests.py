"""Holds write requests while the leader changes, so that clients see a delay instead of an error."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from acme_manager.common.errors import NodeBusy

MAX_HELD_REQUESTS = 256


class HeldRequestQueue:
    """Lets the requests that wait for a leader take turns to retry, so that many cost as much CPU time as one.

    The queue is limited, because each request keeps a connection and its body in memory.
    """

    def __init__(self, wait_for_leader_change: Callable[[], Awaitable[None]]) -> None:
        self._wait_for_leader_change = wait_for_leader_change
        self._count = 0
        self._turn = trio.StrictFIFOLock()

    async def hold(self, has_state_changed: Callable[[], bool], delay_seconds: float) -> None:
        """Wait until a request should retry. The caller sets a timeout. Raises NodeBusy if the queue is full.

        Only the first request in the queue runs a timer. After a change of state, requests leave without the delay.
        """
        if self._count >= MAX_HELD_REQUESTS:
            raise NodeBusy(
                f"the cluster's leader is changing, and {MAX_HELD_REQUESTS} requests are already waiting on this node. "
                "Nothing was changed: retry in a few seconds"
            )
        self._count += 1
        try:
            async with self._turn:
                if not has_state_changed():
                    with trio.move_on_after(delay_seconds):
                        await self._wait_for_leader_change()
        finally:
            self._count -= 1


class WriteGate:
    """Lets a leader finish the writes in progress, and start no new write, before it hands over."""

    def __init__(self) -> None:
        self.is_open = True  # whether new writes may start
        self._writes_in_progress = 0
        self._drain_waiters = trio.lowlevel.ParkingLot()

    @contextmanager
    def track_write(self) -> Iterator[None]:
        """Count a write as in progress while the block runs."""
        self._writes_in_progress += 1
        try:
            yield
        finally:
            self._writes_in_progress -= 1
            if not self._writes_in_progress:
                self._drain_waiters.unpark_all()

    @asynccontextmanager
    async def close(self, drain_timeout: float) -> AsyncIterator[None]:
        """Close the gate until the block ends. Wait up to `drain_timeout` seconds for the writes in progress first."""
        self.is_open = False
        try:
            with trio.move_on_after(drain_timeout):
                while self._writes_in_progress:
                    await self._drain_waiters.park()
            yield
        finally:
            self.is_open = True
