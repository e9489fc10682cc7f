"""Keeps a long list for a few seconds while a client reads its pages, so that the list is not rebuilt for each page.

A snapshot only saves work. Without a snapshot, a node builds the list again, and continues at the same cursor.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import trio

SNAPSHOTS_EXTENSION = "acme_manager_list_snapshots"

_MAX_AGE_SECONDS = 10.0
_MIN_ROWS = 100  # a shorter list is cheap to build
_MAX_SNAPSHOTS = 32
_MAX_TOTAL_ROWS = 200_000  # unless a single list is longer


class _Snapshot(NamedTuple):
    rows: Sequence[Any]
    version: Hashable
    expires_at: float


class ListSnapshots:
    """The sorted rows of the lists that clients are reading. `reader` identifies one pass over one list."""

    def __init__(self) -> None:
        self._snapshots: dict[Hashable, _Snapshot] = {}

    def get(self, reader: Hashable, version: Hashable) -> Sequence[Any] | None:
        """Return the reader's rows, if they are recent and were built from this version of the data."""
        now = trio.current_time()
        self._snapshots = {
            key: snapshot
            for key, snapshot in self._snapshots.items()
            if snapshot.version == version and now < snapshot.expires_at
        }
        return self._snapshots[reader].rows if reader in self._snapshots else None

    def put(self, reader: Hashable, version: Hashable, rows: Sequence[Any]) -> None:
        """Keep the rows of a long list, and drop the oldest snapshots to stay within the limits."""
        self.discard(reader)
        if len(rows) < _MIN_ROWS:
            return
        while self._snapshots and not self._has_room_for(len(rows)):
            self.discard(next(iter(self._snapshots)))
        self._snapshots[reader] = _Snapshot(rows, version, trio.current_time() + _MAX_AGE_SECONDS)

    def discard(self, reader: Hashable) -> None:
        """Drop the reader's snapshot, if there is one."""
        self._snapshots.pop(reader, None)

    def _has_room_for(self, row_count: int) -> bool:
        total_rows = row_count + sum(len(snapshot.rows) for snapshot in self._snapshots.values())
        return len(self._snapshots) < _MAX_SNAPSHOTS and total_rows <= _MAX_TOTAL_ROWS
