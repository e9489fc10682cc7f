"""The audit log in storage: segments that are written once, a head that lists them, and searches through them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.domain.audit import (
    AuditRecord,
    AuditSearch,
    ChainBreak,
    ChainCheck,
    Head,
    digest,
    entries_of,
    head_from_json,
    segment_of,
)
from acme_manager.errors import InvalidRequest, StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

_AT_ONCE = 4
_BATCH = 32  # in memory at a time
_MOST_REPEATED = 64  # searched for entries that an earlier leader may have stored
_SLACK = 60_000
_MOST_PURGED = 200  # per step; a leader that dies in a step may leave as many to its successor


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of checking the chain. `next` is the segment to continue with, 0 if the last one has been checked."""

    first: int  # the oldest segment in storage
    last: int
    segments: int  # checked
    entries: int
    next: int
    breaks: tuple[ChainBreak, ...]
    digest: str  # of the last segment, as that node's log has it; to compare with later


class AuditSegments:
    """Stores the audit log as a hash chain of segments.

    Any node may read; only the leader writes. All methods raise StorageUnavailable and StorageDenied.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix

    async def head(self) -> Head:
        """Return the head record, which says which segments exist."""
        secret = await self._storage.get(keys.AUDIT_HEAD.at(self._prefix))
        try:
            if secret.value is not None:
                return replace(head_from_json(secret.value), version=secret.version)
        except ValueError as error:
            _log.error(
                "the index of the audit log is unreadable, and is being rebuilt from the stored entries. No action is "
                "needed unless this recurs",
                error=str(error),
            )
        return replace(await self._listed(), version=secret.version)

    async def append(self, head: Head, entries: Sequence[AuditRecord]) -> tuple[Head, Sequence[AuditRecord]]:
        """Store entries as the next segment, and return the new head and the entries in that segment.

        The entries differ if an earlier leader wrote the segment but did not update the head. Raises StaleVersion if
        another writer has changed the head in the meantime.
        """
        number = head.last + 1
        record: Mapping[str, Any] = segment_of(number, head.digest, entries)
        key = self._key(number)
        try:
            await self._storage.put(key, record, expected=0)
        except StaleVersion:
            existing = (await self._storage.get(key)).value
            log = _log.info if existing else _log.warning  # usual after a crash, unless it was deleted
            log("segment of the audit log already exists, using its entries", segment=number)
            record = existing or {}
            entries = entries_of(existing)
        newest = max((entry.number for entry in entries), default=0)
        segment_digest = digest(record) if record else head.digest
        new_head = await self._write(replace(head, last=number, digest=segment_digest, entry=max(head.entry, newest)))
        _log.info("audit log stored", segment=new_head.last, digest=new_head.digest, entries=len(entries))
        return new_head, entries

    async def newest(self, head: Head, down_to: int, most: int = _MOST_REPEATED) -> Sequence[AuditRecord]:
        """Return the newest entries in order, back to number `down_to`, from at most `max_segments` segments."""
        entries: list[AuditRecord] = []
        number = head.last
        while number >= max(head.first, head.last - most + 1) and (not entries or entries[0].number > down_to):
            entries = [*await self.entries(number), *entries]
            number -= 1
        return entries

    async def entries(self, number: int) -> Sequence[AuditRecord]:
        """Return the entries of one segment; none if it no longer exists."""
        return entries_of(await self._record(number))

    async def page(self, newest: int, oldest: int) -> Sequence[Sequence[AuditRecord]]:
        """Return the entries of each segment in a range, newest segment first."""
        return await together(self.entries, range(newest, oldest - 1, -1), at_once=_AT_ONCE)

    async def around(self, head: Head, since: int, until: int) -> Sequence[AuditRecord]:
        """Return all entries from a span of time (Unix milliseconds), and some from before and after it."""
        oldest = await self.locate(head, lambda entry: entry.at < since - _SLACK)
        newest = await self.locate(head, lambda entry: entry.at <= until + _SLACK)
        return [entry for entries in await self.page(newest, max(oldest, head.first)) for entry in entries]

    async def locate(self, head: Head, fits: Callable[[AuditRecord], bool]) -> int:
        """Return the last segment whose first entry satisfies `predicate`; a number below `head.first` if none does.

        Segments that satisfy the predicate must precede all others.
        """
        low = head.first
        high = head.last
        while low <= high:
            middle = (low + high) // 2
            entries = await self.entries(middle)
            if not entries or fits(entries[0]):
                low = middle + 1
            else:
                high = middle - 1
        return high

    async def verify(self, begin: int, most: int) -> Verdict:
        """Check the hash chain from `first_segment` on, for at most `max_segments` segments."""
        await self._storage.get_current(keys.AUDIT_HEAD.at(self._prefix))  # else the newest could seem to be missing
        head = await self.head()
        begin = max(begin, head.first)
        end = min(head.last, begin + most - 1)
        check = ChainCheck(head.before)
        if begin > head.first:
            earlier = await self._record(begin - 1)
            check = ChainCheck(None if earlier is None else digest(earlier))
        for start in range(begin, end + 1, _BATCH):
            numbers = range(start, min(start + _BATCH, end + 1))
            for number, record in zip(numbers, await together(self._record, numbers, at_once=_AT_ONCE), strict=True):
                check.take(number, record)
        if end == head.last:
            check.end(head.digest)
        first = (await self.head()).first  # segments purged in the meantime are not missing
        return Verdict(
            first=first,
            last=head.last,
            segments=check.segments,
            entries=check.entries,
            next=0 if end == head.last else end + 1,
            breaks=tuple(chain_break for chain_break in check.breaks if chain_break.segment >= first),
            digest=head.digest,
        )

    async def purge(self, before: int) -> int:
        """Remove segments that only have entries from before that time (Unix milliseconds); return how many."""
        head = await self.head()
        number = head.first
        chain_digest = head.before
        while number < min(head.last, head.first + _MOST_PURGED):  # the last one stays: the next one is chained to it
            record = await self._record(number)
            if any(entry.at >= before for entry in entries_of(record)):
                break
            number += 1
            chain_digest = "" if record is None else digest(record)
        if number == head.first:
            return 0
        # Update the head first, so that purged segments are never reported as missing.
        await self._write(replace(head, first=number, before=chain_digest))
        obsolete = range(max(1, head.first - _MOST_PURGED), number)
        await together(self._storage.purge, list(map(self._key, obsolete)), at_once=_AT_ONCE)
        return number - head.first

    async def _record(self, number: int) -> Mapping[str, Any] | None:
        return (await self._storage.get(self._key(number))).value

    def _key(self, number: int) -> str:
        """Return the path of a segment: a thousand per folder, with names that sort by number."""
        return keys.AUDIT_SEGMENT.at(self._prefix, f"{number // 1000:06d}", f"{number:09d}")

    async def _write(self, head: Head) -> Head:
        record = msgspec.structs.asdict(head)
        expected = record.pop("version")
        return replace(
            head, version=await self._storage.put(keys.AUDIT_HEAD.at(self._prefix), record, expected=expected)
        )

    async def _listed(self) -> Head:
        """Derive the head from the segments, if it is unreadable, not written yet, or was manually removed."""
        head_path = keys.AUDIT_HEAD.at(self._prefix)
        segment_paths = [
            key for key in await self._storage.list(keys.AUDIT_SEGMENT.at(self._prefix)) if key != head_path
        ]
        numbers = sorted(int(name) for key in segment_paths if (name := key.rpartition("/")[2]).isdecimal())
        if not numbers:
            return Head()
        oldest = await self._record(numbers[0])
        newest = await self._record(numbers[-1])
        return Head(
            first=numbers[0],
            before=str((oldest or {}).get("before", "")),
            last=numbers[-1],
            digest="" if newest is None else digest(newest),
            entry=max((entry.number for entry in entries_of(newest)), default=0),
        )


_SEGMENTS_AT_ONCE = 16
_MOST_SEGMENTS = 128
_MORE_SLACK = 3600 * 1000  # allows for clock skew, so that a search misses nothing
_RUN = 100  # a shorter run of old entries may come from a node that stored them late

Place = tuple[int, int]  # an entry's number and time: after lost writes, a number may occur twice


class AuditPage(msgspec.Struct, frozen=True, kw_only=True):
    """A page of entries, newest first. `cursor` leads to the next one, even if this one is short.

    `back_to` is the time of the oldest entry examined, in Unix milliseconds, 0 if there was none; `trouble` says why
    storage could not be read.
    """

    entries: Sequence[AuditRecord]
    cursor: str
    complete: bool  # whether nothing is left to search
    back_to: int
    trouble: str = ""


class _Search:
    """The progress of one search."""

    def __init__(self, query: AuditSearch, limit: int, before: str) -> None:
        self._query = query
        self._limit = limit
        self._before = before
        self._end = _place(before)
        self.found: list[AuditRecord] = []
        self._last: AuditRecord | None = None  # the last entry examined

    @property
    def number(self) -> float:
        """The highest entry number that is still to be examined."""
        if self._last is not None:
            return self._last.number
        return self._end[0] if self._end else float("inf")

    def look_at(self, entries: Iterable[AuditRecord]) -> bool:
        """Collect the matches among entries, newest first, and return whether the page is full."""
        for entry in entries:
            if self._end is not None and (entry.number, entry.at) >= self._end:
                continue
            if len(self.found) >= self._limit:
                return True
            self._last = entry
            if self._query.matches(entry):
                self.found.append(entry)
        return False

    def result(self, *, complete: bool, trouble: str = "") -> AuditPage:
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
        entries = sorted(self.found, key=lambda entry: (entry.at, entry.number), reverse=True)
        return AuditPage(entries=entries, cursor=cursor, complete=complete, back_to=back_to, trouble=trouble)


async def search(
    recent: Sequence[AuditRecord], segments: AuditSegments, query: AuditSearch, *, limit: int, before: str
) -> AuditPage:
    """Search `recent` entries, newest first, and then storage. Raises InvalidRequest."""
    progress = _Search(query, limit, before)
    if progress.look_at(recent):
        return progress.result(complete=False)
    if recent and (recent[-1].number == 1 or _all_earlier(recent[-_RUN:], query)):
        return progress.result(complete=True)
    try:
        return await _search_storage(progress, segments, query, recent[-1].number if recent else float("inf"))
    except (StorageUnavailable, StorageDenied) as error:
        return progress.result(complete=False, trouble=str(error))


async def _search_storage(on_its_way: _Search, segments: AuditSegments, query: AuditSearch, known: float) -> AuditPage:
    """Search storage for entries with numbers below `below_number`. Newer entries have been examined already."""
    head = await segments.head()
    number = await _start(on_its_way, segments, query, head, known)
    end = max(head.first, number - _MOST_SEGMENTS + 1)
    while number >= end:
        page = await segments.page(number, max(end, number - _SEGMENTS_AT_ONCE + 1))
        for entries in page:
            if on_its_way.look_at(entry for entry in reversed(entries) if entry.number < known):
                return on_its_way.result(complete=False)
        if _all_earlier([entry for entries in page for entry in entries], query):
            return on_its_way.result(complete=True)
        number -= _SEGMENTS_AT_ONCE
    return on_its_way.result(complete=end == head.first)


async def _start(on_its_way: _Search, segments: AuditSegments, query: AuditSearch, head: Head, known: float) -> int:
    """Return the newest segment that can contain a match."""
    until = query.until + _MORE_SLACK if query.until else float("inf")
    below = min(known, on_its_way.number + 1)
    if below == float("inf") and until == float("inf"):
        return head.last
    return await segments.locate(head, lambda entry: entry.number < below and entry.at <= until)


def _all_earlier(entries: Sequence[AuditRecord], query: AuditSearch) -> bool:
    return bool(entries and query.since) and max(entry.at for entry in entries) < query.since - _MORE_SLACK


def _place(cursor: str) -> Place | None:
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
