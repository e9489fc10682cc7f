"""Tells whether downloads and token uses have been lost, so that a missing record is not taken for "not in use"."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from functools import cached_property

from acme_manager.common.storage import keys
from acme_manager.domain.relations import STANDALONE
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps

USAGE_START = Declaration[int](
    kind=keys.USAGE_START,
    title="Start of the recorded downloads and token uses",
    entry_type=int,  # Unix milliseconds; 0 if nothing was ever lost
    layout=RecordPerKey(),
    sharing=ShareValues("usage-start/"),
    retention=Retention("Permanently"),
    references=STANDALONE,
    writes=Writes.PERIODIC,
    merge=max,
    is_optional=True,
)


class UsageGap:
    """Tracks the last loss of records: by a restore, by damage, or under a release that did not store them."""

    def __init__(self, deps: NodeDeps, are_records_complete: Callable[[], bool]) -> None:
        self.restored_at = 0  # Unix milliseconds
        self._deps = deps
        self._are_records_complete = are_records_complete
        self._start = deps.collections.open(USAGE_START)
        self._node_started_at = to_unix_milliseconds(deps.clock.now())

    def find_end_within(self, period: timedelta, created_at: int) -> datetime | None:
        """Return the time before which uses are unknown, or None if all uses of the past period are recorded.

        `created_at` is the earliest time of a use, in Unix milliseconds; 0 if that is unknown.
        """
        if not self._are_records_complete():
            return self._deps.clock.now()
        end = from_unix_milliseconds(self._compute_end())
        if from_unix_milliseconds(created_at) > end:
            return None
        return end if end > self._deps.clock.now() - period else None

    def record(self) -> None:
        """As the leader, store the end of the gap, which outlasts the review of a restore and the repair of damage."""
        if not self._deps.state.loaded.is_set():
            return
        end = self._compute_end()
        if not self._are_records_complete():
            end = max(end, self._node_started_at)
        if end != self._start.table.get(""):
            self._start.put("", end)
            self._start.request_early_flush()

    async def flush(self) -> None:
        """Wait until the result of `record` is in storage. Raises the errors of storage."""
        await self._start.flush()

    def _compute_end(self) -> int:
        recorded = self._start.table.get("")
        return max(self._initial_end if recorded is None else recorded, self.restored_at)

    @cached_property
    def _initial_end(self) -> int:
        """This node's start, or 0 in a new installation, where nothing can have been used before that."""
        for table in (self._deps.state.tokens, self._deps.state.certificates):
            if any(record.updated_at < self._node_started_at for record in table.records()):
                return self._node_started_at
        return 0
