"""Decides when the leader's heartbeat and the health check may read storage instead of writing to storage.

docs/internals/leadership.md explains why that is safe, under "Quiet periods of a single node".
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

MAX_QUIET_SECONDS = 240.0  # leaves a minute to report a failed write within five minutes of the failure


class QuietPeriod:
    """Starts with a successful write of the fence record, and ends with the next attempt to write anything.

    `is_only_storage_member` returns True while this node is the only member of embedded storage. Other storage has no
    quiet periods, because its reads may be stale.
    """

    def __init__(self, is_only_storage_member: Callable[[], bool] = bool) -> None:
        self._is_only_storage_member = is_only_storage_member
        self._ends_at = -math.inf
        self._finished_write_count = 0

    def is_active(self) -> bool:
        """Return True if reads are current, and no write is needed to test storage."""
        return trio.current_time() < self._ends_at and self._is_only_storage_member()

    @contextmanager
    def track_write(self, *, is_fence_record: bool = False) -> Iterator[None]:
        """Wrap a write to storage.

        The fence record must be written last. A snapshot that lacks any other write then has an older fence record,
        which reveals a rollback to that snapshot.
        """
        started_at = trio.current_time()
        count_at_start = self._finished_write_count
        self._ends_at = -math.inf
        try:
            yield
        finally:
            self._ends_at = -math.inf
            self._finished_write_count += 1
        if is_fence_record and self._finished_write_count == count_at_start + 1:
            self._ends_at = started_at + MAX_QUIET_SECONDS
