"""An in-memory index of storage records, which searches build for a limited time and a background loop completes."""

from __future__ import annotations

import itertools
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Generic, TypeVar

import msgspec
import trio

from acme_manager.common.errors import StorageDenied, Unavailable
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, map_concurrently

Source = TypeVar("Source", bound=Hashable)
Summary = TypeVar("Summary")

MAX_CONCURRENT_READS = 4
_STEP_TIMEOUT_SECONDS = 2.0
_LISTING_LIFETIME_SECONDS = 600.0  # only other programs add records without a change of the cluster's state
_INDEXING_REASON = "this node is still reading them from storage. Search again in a few minutes"
_TIMEOUT_REASON = "storage did not answer in time. Search again"


class SearchCoverage(msgspec.Struct):
    """Collects what one search could not cover. `storage_error` is set if storage is known to be unavailable."""

    storage_error: str = ""
    gaps: dict[str, str] = {}  # the reason, by what was not searched completely

    @contextmanager
    def limit_storage_step(self, subject: str, timeout_reason: str = _TIMEOUT_REASON) -> Iterator[None]:
        """End the block early, and record a gap, if storage fails or takes too long."""
        with trio.move_on_after(0 if self.storage_error else _STEP_TIMEOUT_SECONDS) as scope:
            try:
                yield
            except (Unavailable, StorageDenied) as error:
                self.gaps.setdefault(subject, str(error))
        if scope.cancelled_caught:
            self.gaps.setdefault(subject, self.storage_error or timeout_reason)

    def describe_gaps(self) -> list[str]:
        """Return a sentence for each gap."""
        return [f"{subject} were not searched completely: {reason}." for subject, reason in self.gaps.items()]


class StorageIndex(Generic[Source, Summary]):
    """Keeps a summary of each source in storage. `subject` names the content in messages."""

    def __init__(
        self,
        subject: str,
        list_sources: Callable[[], Awaitable[Collection[Source]]],
        read_summary: Callable[[Source], Awaitable[Summary]],
    ) -> None:
        self.subject = subject
        self._list_sources = list_sources
        self._read_summary = read_summary
        self._summaries: dict[Source, Summary] = {}
        # Changes are numbered, so that a change during a read or a listing is not lost.
        self._change_numbers = itertools.count(1)
        self._unread: dict[Source, int] = {}
        self._listing_change_number = 0
        self._listing_expires_at = -math.inf
        self._is_used = False
        self._update_lock = trio.Lock()
        self._update_needed = WakeupEvent()

    def invalidate_source(self, source: Source) -> None:
        """Have the next search read a new or changed source."""
        if self._is_used:
            self._unread[source] = next(self._change_numbers)

    def invalidate_listing(self) -> None:
        """Have the next search list the sources again."""
        self._listing_change_number = next(self._change_numbers)
        self._listing_expires_at = -math.inf

    async def find_sources(self, matches: Callable[[Source, Summary], bool], coverage: SearchCoverage) -> list[Source]:
        """Return the sources whose summary matches. If the index is not up to date in time, `coverage` gets a gap."""
        self._is_used = True
        with coverage.limit_storage_step(self.subject, _INDEXING_REASON):
            await self._update()
        if self.subject in coverage.gaps:
            self._update_needed.notify()
        summaries = CooperativeIterator(self._summaries.copy().items())
        return [source async for source, summary in summaries if matches(source, summary)]

    async def run_update_loop(self) -> None:
        """Complete the updates for which a search had no time. Never returns."""
        while True:
            await self._update_needed.wait()
            with suppress(Unavailable, StorageDenied):  # the next search continues the update, and reports the error
                await self._update()

    async def _update(self) -> None:
        async with self._update_lock:
            if trio.current_time() >= self._listing_expires_at:
                await self._update_listing()
            await map_concurrently(self._update_source, tuple(self._unread), max_concurrency=MAX_CONCURRENT_READS)

    async def _update_listing(self) -> None:
        change_number = self._listing_change_number
        remaining: dict[Source, Summary] = {}
        async for source in CooperativeIterator(await self._list_sources()):
            if source in self._summaries:
                remaining[source] = self._summaries[source]
            else:
                self.invalidate_source(source)
        self._summaries = remaining
        if change_number == self._listing_change_number:
            self._listing_expires_at = trio.current_time() + _LISTING_LIFETIME_SECONDS

    async def _update_source(self, source: Source) -> None:
        await trio.lowlevel.checkpoint()
        change_number = self._unread[source]
        self._summaries[source] = await self._read_summary(source)
        if self._unread[source] == change_number:
            del self._unread[source]
