"""The audit log in storage: segments that are written once, a head that lists them, and searches through them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently, raise_on_timeout
from acme_manager.domain.audit.chain import (
    AuditChainBreak,
    AuditChainHead,
    AuditChainVerifier,
    audit_head_from_json,
    build_audit_segment,
    hash_audit_segment,
)
from acme_manager.domain.audit.entries import AuditGap, AuditRecord
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.services.audit.stored_entries import convert_entries, read_entries

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_REQUESTS = 4
_VERIFY_BATCH_SEGMENTS = 32  # in memory at a time
_MAX_LEADER_CLOCK_SKEW_MS = 60_000
_MAX_PURGED_SEGMENTS = 200  # per step; a leader that dies in a step may leave as many to its successor


class AuditChainVerification(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking the chain. `next` is the segment to continue with, 0 if the last one has been checked."""

    first: int  # the oldest segment in storage
    last: int
    segments: int  # checked
    entries: int
    next: int
    breaks: tuple[AuditChainBreak, ...]
    digest: str  # of the last segment, as that node's log has it; to compare with later
    gaps: tuple[AuditGap, ...] = ()
    unconfirmed_revocations: tuple[str, ...] = ()  # serial numbers


class AuditSegmentStore:
    """Stores the audit log as a hash chain of segments.

    Any node may read; only the leader writes. All methods raise StorageUnavailable and StorageDenied.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix

    async def read_head(self) -> AuditChainHead:
        """Return the head record, which says which segments exist."""
        secret = await self._storage.get(keys.AUDIT_HEAD.build_path(self._prefix))
        try:
            if secret.value is not None:
                return replace(audit_head_from_json(secret.value), version=secret.version)
        except ValueError as error:
            _log.error(
                "the index of the audit log is unreadable, and is being rebuilt from the stored entries. No action is "
                "needed unless this recurs",
                error=str(error),
            )
        return replace(await self._rebuild_head_from_segments(), version=secret.version)

    async def append_segment(
        self, head: AuditChainHead, entries: Sequence[AuditRecord]
    ) -> tuple[AuditChainHead, Sequence[AuditRecord]]:
        """Store entries as the next segment, and return the new head and the entries in that segment.

        The entries differ if an earlier leader wrote the segment but did not update the head. Raises StaleVersion if
        another writer has changed the head in the meantime.
        """
        number = head.last + 1
        record: Mapping[str, Any] = build_audit_segment(number, head.digest, entries)
        key = self._segment_path(number)
        try:
            await self._storage.put(key, record, expected=0)
        except StaleVersion:
            existing = (await self._storage.get(key)).value
            log = _log.info if existing else _log.warning  # usual after a crash, unless it was deleted
            log("segment of the audit log already exists, using its entries", segment=number)
            record = existing or {}
            entries = read_entries(existing)
        newest = max((entry.number for entry in entries), default=0)
        segment_digest = hash_audit_segment(record) if record else head.digest
        new_head = await self._write_head(
            replace(head, last=number, digest=segment_digest, entry=max(head.entry, newest))
        )
        _log.info("audit log stored", segment=new_head.last, digest=new_head.digest, entries=len(entries))
        return new_head, entries

    async def read_newest_entries(self, head: AuditChainHead, down_to: int, max_segments: int) -> Sequence[AuditRecord]:
        """Return the newest entries in order, back to number `down_to`, from at most `max_segments` segments."""
        entries: list[AuditRecord] = []
        number = head.last
        while number >= max(head.first, head.last - max_segments + 1) and (not entries or entries[0].number > down_to):
            entries = [*await self.read_segment_entries(number), *entries]
            number -= 1
        return entries

    async def read_segment_entries(self, number: int) -> Sequence[AuditRecord]:
        """Return the entries of one segment; none if it no longer exists."""
        return read_entries(await self.read_segment_record(number))

    async def read_last_entry_time(self, head: AuditChainHead) -> int:
        """Return the time of the newest segment's latest entry in Unix milliseconds; 0 if there is no entry."""
        return max((entry.at for entry in await self.read_segment_entries(head.last)), default=0)

    async def read_segment_range(self, newest: int, oldest: int) -> Sequence[Sequence[AuditRecord]]:
        """Return the entries of each segment in a range, newest segment first."""
        return await map_concurrently(
            self.read_segment_entries, range(newest, oldest - 1, -1), max_concurrency=_MAX_CONCURRENT_REQUESTS
        )

    async def read_entries_around_time_range(
        self, head: AuditChainHead, since: int, until: int
    ) -> Sequence[AuditRecord]:
        """Return all entries from a span of time (Unix milliseconds), and some from before and after it."""
        oldest = await self.bisect_segments(head, lambda entry: entry.at < since - _MAX_LEADER_CLOCK_SKEW_MS)
        newest = await self.bisect_segments(head, lambda entry: entry.at <= until + _MAX_LEADER_CLOCK_SKEW_MS)
        return [
            entry for entries in await self.read_segment_range(newest, max(oldest, head.first)) for entry in entries
        ]

    async def find_stored_number_up_to(self, head: AuditChainHead, limit: int) -> int:
        """Return the highest number of a stored entry that does not exceed `limit`, or 0."""
        newest_segments = replace(head, first=max(head.first, head.last - (head.entry - limit)))
        segment = await self.bisect_segments(newest_segments, lambda entry: entry.number <= limit)
        entries = await self.read_segment_entries(segment)
        return max((entry.number for entry in entries if entry.number <= limit), default=0)

    async def bisect_segments(self, head: AuditChainHead, predicate: Callable[[AuditRecord], bool]) -> int:
        """Return the last segment whose first entry satisfies `predicate`; a number below `head.first` if none does.

        Segments that satisfy the predicate must precede all others.
        """
        low = head.first
        high = head.last
        while low <= high:
            middle = (low + high) // 2
            entries = await self.read_segment_entries(middle)
            if not entries or predicate(entries[0]):
                low = middle + 1
            else:
                high = middle - 1
        return high

    async def verify_hash_chain(
        self,
        first_segment: int,
        max_segments: int,
        on_segment: Callable[[int, Mapping[str, Any], Sequence[AuditRecord]], None],
    ) -> AuditChainVerification:
        """Check the hash chain from `first_segment` on, for at most `max_segments` segments.

        `on_segment` receives the number, the record and the entries of each segment.
        """
        # Without a consistent read, the newest segment could seem to be missing.
        await self._storage.get_consistent(keys.AUDIT_HEAD.build_path(self._prefix))
        head = await self.read_head()
        first_segment = max(first_segment, head.first)
        end = min(head.last, first_segment + max_segments - 1)
        check = AuditChainVerifier(head.before)
        if first_segment > head.first:
            earlier = await self.read_segment_record(first_segment - 1)
            check = AuditChainVerifier(None if earlier is None else hash_audit_segment(earlier))
        for start in range(first_segment, end + 1, _VERIFY_BATCH_SEGMENTS):
            numbers = range(start, min(start + _VERIFY_BATCH_SEGMENTS, end + 1))
            for number, record in zip(
                numbers,
                await map_concurrently(self.read_segment_record, numbers, max_concurrency=_MAX_CONCURRENT_REQUESTS),
                strict=True,
            ):
                entries = check.verify_segment(number, record)
                on_segment(number, record or {}, convert_entries(entries))
        if end == head.last:
            check.verify_final_hash(head.digest)
        first = (await self.read_head()).first  # segments purged in the meantime are not missing
        return AuditChainVerification(
            first=first,
            last=head.last,
            segments=check.segments,
            entries=check.entries,
            next=0 if end == head.last else end + 1,
            breaks=tuple(chain_break for chain_break in check.breaks if chain_break.segment >= first),
            digest=head.digest,
            gaps=tuple(check.gaps),
        )

    async def purge_segments_before(self, cutoff_ms: int) -> int:
        """Remove segments that only have entries from before that time (Unix milliseconds); return how many."""
        head = await self.read_head()
        number = head.first
        chain_digest = head.before
        # The last segment stays, because the next segment is chained to it.
        while number < min(head.last, head.first + _MAX_PURGED_SEGMENTS):
            record = await self.read_segment_record(number)
            if any(entry.at >= cutoff_ms for entry in read_entries(record)):
                break
            number += 1
            chain_digest = "" if record is None else hash_audit_segment(record)
        if number == head.first:
            return 0
        # Update the head first, so that purged segments are never reported as missing.
        await self._write_head(replace(head, first=number, before=chain_digest))
        obsolete = range(max(1, head.first - _MAX_PURGED_SEGMENTS), number)
        await map_concurrently(
            self._storage.purge, list(map(self._segment_path, obsolete)), max_concurrency=_MAX_CONCURRENT_REQUESTS
        )
        return number - head.first

    async def read_segment_record(self, number: int) -> Mapping[str, Any] | None:
        """Return a segment as stored, or None if the segment does not exist."""
        return (await self._storage.get(self._segment_path(number))).value

    def _segment_path(self, number: int) -> str:
        """Return the path of a segment: a thousand per folder, with names that sort by number."""
        return keys.AUDIT_SEGMENT.build_path(self._prefix, f"{number // 1000:06d}", f"{number:09d}")

    async def _write_head(self, head: AuditChainHead) -> AuditChainHead:
        record = msgspec.structs.asdict(head)
        expected = record.pop("version")
        return replace(
            head, version=await self._storage.put(keys.AUDIT_HEAD.build_path(self._prefix), record, expected=expected)
        )

    async def _rebuild_head_from_segments(self) -> AuditChainHead:
        """Derive the head from the segments, if it is unreadable, not written yet, or was manually removed."""
        head_path = keys.AUDIT_HEAD.build_path(self._prefix)
        segment_paths = [
            key for key in await self._storage.list(keys.AUDIT_SEGMENT.build_path(self._prefix)) if key != head_path
        ]
        numbers = sorted(int(name) for key in segment_paths if (name := key.rpartition("/")[2]).isdecimal())
        if not numbers:
            return AuditChainHead()
        oldest = await self.read_segment_record(numbers[0])
        newest = await self.read_segment_record(numbers[-1])
        return AuditChainHead(
            first=numbers[0],
            before=str((oldest or {}).get("before", "")),
            last=numbers[-1],
            digest="" if newest is None else hash_audit_segment(newest),
            entry=max((entry.number for entry in read_entries(newest)), default=0),
        )


_SEARCH_BATCH_SEGMENTS = 16
_MAX_SEGMENTS_PER_SEARCH = 128
_MAP_CHECK_TIMEOUT_SECONDS = 5.0
_SEARCH_TIME_SLACK_MS = 3600 * 1000  # allows for clock skew, so that a search misses nothing
_MIN_OLDER_RUN_ENTRIES = 100  # a shorter run of old entries may come from a node that stored them late

EntryPosition = tuple[int, int]  # an entry's number and time: after lost writes, a number may occur twice


class AuditPage(msgspec.Struct, frozen=True, kw_only=True):
    """A page of entries, newest first. `cursor` leads to the next one, even if this one is short.

    `back_to` is the time of the oldest entry examined, in Unix milliseconds, 0 if there was none; `storage_error` says
    why storage could not be read.
    """

    entries: Sequence[AuditRecord]
    cursor: str
    complete: bool  # whether nothing is left to search
    back_to: int
    storage_error: str = msgspec.field(default="", name="trouble")


class _AuditSearchProgress:
    """The progress of one search."""

    def __init__(self, query: AuditSearchCriteria, limit: int, before: str) -> None:
        self._query = query
        self._limit = limit
        self._before = before
        self._cursor_position = _parse_search_cursor(before)
        self.matches: list[AuditRecord] = []
        self._last: AuditRecord | None = None  # the last entry examined

    @property
    def highest_remaining_number(self) -> float:
        """The highest entry number that is still to be examined."""
        if self._last is not None:
            return self._last.number
        return self._cursor_position[0] if self._cursor_position else float("inf")

    def collect_matches(self, entries: Iterable[AuditRecord]) -> bool:
        """Collect the matches among entries, newest first, and return whether the page is full."""
        for entry in entries:
            if self._cursor_position is not None and (entry.number, entry.at) >= self._cursor_position:
                continue
            if len(self.matches) >= self._limit:
                return True
            self._last = entry
            redacted = self._query.redact_for_owner(entry)
            if self._query.matches(redacted):
                self.matches.append(redacted)
        return False

    def to_page(self, *, complete: bool, error: str = "") -> AuditPage:
        """Return the page as collected so far."""
        last = self._last
        if complete:
            cursor = ""
        elif last is None:
            cursor = self._before
        else:
            cursor = f"{last.number}.{last.at}"
        back_to = 0 if last is None else last.at
        # Entries of other nodes are numbered when they arrive here.
        entries = sorted(self.matches, key=lambda entry: (entry.at, entry.number), reverse=True)
        return AuditPage(entries=entries, cursor=cursor, complete=complete, back_to=back_to, storage_error=error)


async def search_audit_log(
    recent: Sequence[AuditRecord],
    last_stored: int | None,
    segments: AuditSegmentStore,
    query: AuditSearchCriteria,
    *,
    limit: int,
    before: str,
) -> AuditPage:
    """Search `recent` entries, newest first, and then storage. Raises InvalidRequest.

    `recent` comes from the shared map, of which gossip may have brought only a part. `last_stored` is the number of the
    newest stored entry, if the map has that number.
    """
    progress = _AuditSearchProgress(query, limit, before)
    try:
        missing_number = await _find_newest_missing_number(recent, last_stored, segments)
    except (StorageUnavailable, StorageDenied) as error:
        progress.collect_matches(recent)
        return progress.to_page(complete=False, error=str(error))
    recent = [entry for entry in recent if entry.number > missing_number]
    if progress.collect_matches(recent):
        return progress.to_page(complete=False)
    if recent and recent[-1].number == 1:
        return progress.to_page(complete=True)
    if len(recent) >= _MIN_OLDER_RUN_ENTRIES and _are_all_before_query_range(recent[-_MIN_OLDER_RUN_ENTRIES:], query):
        return progress.to_page(complete=True)
    try:
        return await _search_storage(progress, segments, query, recent[-1].number if recent else float("inf"))
    except (StorageUnavailable, StorageDenied) as error:
        return progress.to_page(complete=False, error=str(error))


async def _find_newest_missing_number(
    recent: Sequence[AuditRecord], last_stored: int | None, segments: AuditSegmentStore
) -> int:
    """Return the number of the newest stored entry that is missing among or after `recent`, or 0.

    Storage is read only if the numbers have a hole. A hole is harmless if the leader has removed a copy there.
    """
    if not recent:
        return 0
    numbers = {entry.number for entry in recent}
    oldest = recent[-1].number
    if last_stored is not None and len(numbers) == max(recent[0].number, last_stored) - oldest + 1:
        return 0
    timeout_error = StorageUnavailable(f"storage did not respond within {_MAP_CHECK_TIMEOUT_SECONDS:g} s")
    with raise_on_timeout(_MAP_CHECK_TIMEOUT_SECONDS, timeout_error):
        head = await segments.read_head()
        number = head.entry
        while number > oldest:
            if number not in numbers:
                number = await segments.find_stored_number_up_to(head, number)
                if number not in numbers:
                    return number
            number -= 1
    return 0


async def _search_storage(
    progress: _AuditSearchProgress, segments: AuditSegmentStore, query: AuditSearchCriteria, below_number: float
) -> AuditPage:
    """Search storage for entries with numbers below `below_number`. Newer entries have been examined already."""
    head = await segments.read_head()
    number = await _find_first_segment_to_search(progress, segments, query, head, below_number)
    end = max(head.first, number - _MAX_SEGMENTS_PER_SEARCH + 1)
    while number >= end:
        page = await segments.read_segment_range(number, max(end, number - _SEARCH_BATCH_SEGMENTS + 1))
        for entries in page:
            if progress.collect_matches(entry for entry in reversed(entries) if entry.number < below_number):
                return progress.to_page(complete=False)
        if _are_all_before_query_range([entry for entries in page for entry in entries], query):
            return progress.to_page(complete=True)
        number -= _SEARCH_BATCH_SEGMENTS
    return progress.to_page(complete=end == head.first)


async def _find_first_segment_to_search(
    progress: _AuditSearchProgress,
    segments: AuditSegmentStore,
    query: AuditSearchCriteria,
    head: AuditChainHead,
    below_number: float,
) -> int:
    """Return the newest segment that can contain a match."""
    until = query.until + _SEARCH_TIME_SLACK_MS if query.until else float("inf")
    below = min(below_number, progress.highest_remaining_number + 1)
    if below == float("inf") and until == float("inf"):
        return head.last
    return await segments.bisect_segments(head, lambda entry: entry.number < below and entry.at <= until)


def _are_all_before_query_range(entries: Sequence[AuditRecord], query: AuditSearchCriteria) -> bool:
    return bool(entries and query.since) and max(entry.at for entry in entries) < query.since - _SEARCH_TIME_SLACK_MS


def _parse_search_cursor(cursor: str) -> EntryPosition | None:
    if not cursor:
        return None
    number, dot, at = cursor.partition(".")
    if not (dot and all(field.isascii() and field.isdigit() and len(field) < 20 for field in (number, at))):
        raise InvalidRequest(
            "'cursor' must come from an earlier response: send that response's 'cursor' unchanged, or omit 'cursor' "
            "for the first page",
            "cursor",
        )
    return int(number), int(at)
