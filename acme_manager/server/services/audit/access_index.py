"""The access index: the events that access reviews need, in a few large pages instead of many small segments.

A page is written once, and names the hashes at both ends of its range of segments. A reader follows these hashes from
the head of the chain, and reads the segments wherever no page fits. A missing or outdated page thus only costs time.
"""

from __future__ import annotations

import base64
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.audit.access_events import AccessEvent, extract_access_events
from acme_manager.domain.audit.chain import AuditChainBreak, AuditChainHead, hash_audit_segment
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.cluster import formats
from acme_manager.server.services.audit.segments import AuditChainVerification, AuditSegmentStore
from acme_manager.server.services.audit.stored_entries import read_entries
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_UPDATE_INTERVAL_SEGMENTS = 100
_MAX_PAGE_SEGMENTS = 2000
_MAX_PAGE_BYTES = 350_000  # before compression; Consul stores up to 512 KiB
_MAX_SCAN_EVENTS = 300_000  # limits the memory of a review
_READ_BATCH_SEGMENTS = 32
_MAX_CONCURRENT_READS = 4
_RETRY_DELAY_SECONDS = 300.0

_ENCODER = msgspec.json.Encoder()
_DECODER = msgspec.json.Decoder(AccessEvent)


@attrs.frozen(order=True)
class _Span:
    """The numbers of the first and the last segment of a page."""

    first: int
    last: int


@attrs.define
class _Page:
    """The events of consecutive segments. `before` is the hash of the preceding segment, `digest` that of the last."""

    span: _Span
    before: str
    digest: str
    events: list[AccessEvent]


@attrs.define
class AccessEventScan:
    """The progress of a read that a timeout may end. `events` is unordered, and may have an event twice.

    `back_to` is the time that the read has reached, in Unix milliseconds, or 0 if nothing was read.
    """

    events: list[AccessEvent] = attrs.field(factory=list)
    back_to: int = 0
    is_complete: bool = False
    has_expired_entries: bool = False  # whether retention has removed the start of the log


@attrs.define
class _ChainWalk:
    """Follows the hash chain backward. `segment` is the next segment to add, and `digest` is its expected hash."""

    scan: AccessEventScan
    first_segment: int
    segment: int
    digest: str
    is_unbroken: bool = True
    _download_positions: dict[tuple[str, ...], int] = attrs.field(factory=dict, init=False)  # in `scan.events`

    @property
    def is_full(self) -> bool:
        return len(self.scan.events) >= _MAX_SCAN_EVENTS

    def fits(self, page: _Page) -> bool:
        return page.span.last == self.segment and page.digest == self.digest

    def add_page(self, page: _Page) -> None:
        if not self.fits(page):
            self.is_unbroken = False
        events = [event for event in page.events if event.segment >= self.first_segment]
        for event in reversed(events):
            if event.action == "key.download":
                self._add_download(event)
            else:
                self.scan.events.append(event)
        if events and self.is_unbroken:
            self.scan.back_to = events[0].at
        self.segment = page.span.first - 1
        self.digest = page.before

    def _add_download(self, event: AccessEvent) -> None:
        """Keep only the earliest of equal downloads, because a review follows the transfers after a download."""
        events = self.scan.events
        download = (event.token_id, event.person, event.object, event.object_uid, event.key_sha256, event.sha256)
        position = self._download_positions.setdefault(download, len(events))
        if position == len(events):
            events.append(event)
        elif (event.at, event.number) < (events[position].at, events[position].number):
            events[position] = event


class AccessIndex:
    """Any node may read the index; the leader runs `maintain`. The other methods raise the errors of storage."""

    def __init__(self, deps: NodeDeps, segments: AuditSegmentStore) -> None:
        self._deps = deps
        self._segments = segments
        self._appended: dict[int, _Page] = {}  # by segment, so that the leader need not read what it has written
        self._wakeup = WakeupEvent()

    async def read_events(self, head: AuditChainHead, scan: AccessEventScan) -> bool:
        """Add the events of the hash chain to `scan`, and return True if every segment was covered."""
        scan.has_expired_entries = head.first > 1
        walk = _ChainWalk(scan, head.first, head.last, head.digest)
        spans = [span for span in reversed(await self._list_spans()) if head.first <= span.last <= head.last]
        for start in range(0, len(spans), _MAX_CONCURRENT_READS):
            pages = await map_concurrently(self._read_page, spans[start : start + _MAX_CONCURRENT_READS])
            for page in filter(None, pages):
                await self._walk_segments(walk, page.span.last + 1)
                if walk.is_full:
                    return False
                if walk.fits(page):
                    walk.add_page(page)
        await self._walk_segments(walk, head.first)
        if not walk.is_unbroken or walk.segment >= head.first:
            return False
        oldest_entries = await self._segments.read_segment_entries(head.first)
        if oldest_entries:
            scan.back_to = oldest_entries[0].at
        return True

    async def _walk_segments(self, walk: _ChainWalk, down_to: int) -> None:
        numbers = range(walk.segment, down_to - 1, -1)
        while numbers and not walk.is_full:
            batch = numbers[:_READ_BATCH_SEGMENTS]
            pages = await map_concurrently(self._read_segment, batch, max_concurrency=_MAX_CONCURRENT_READS)
            for page in filter(None, pages):
                walk.add_page(page)
            numbers = numbers[_READ_BATCH_SEGMENTS:]

    async def verify_with_chain(self, first_segment: int, max_segments: int) -> AuditChainVerification:
        """Verify the hash chain, and that no page was changed to hide an entry of these segments from reviews."""
        event_hashes = dict[int, int]()
        digests = dict[int, str]()

        def note_segment(number: int, record: Mapping[str, Any], entries: Sequence[AuditRecord]) -> None:
            event_hashes[number] = hash(tuple(extract_access_events(entries, number)))
            digests[number - 1] = str(record.get("before", ""))

        verification = await self._segments.verify_hash_chain(first_segment, max_segments, note_segment)
        if verification.breaks:
            return verification
        for span in await self._list_spans():
            numbers = [number for number in event_hashes if span.first <= number <= span.last]
            page = await self._read_page(span) if numbers else None
            if page is None or not await self._ends_in_chain(page):
                continue
            events = defaultdict[int, list[AccessEvent]](list)
            for event in page.events:
                events[event.segment].append(event)
            is_linked = digests.get(span.first - 1, page.before) == page.before
            if not is_linked or any(hash(tuple(events[number])) != event_hashes[number] for number in numbers):
                description = f"the access index differs from the log: delete {self._build_path(span)} from storage"
                return msgspec.structs.replace(verification, breaks=(AuditChainBreak(numbers[0], description),))
        return verification

    def note_appended(self, previous: AuditChainHead, head: AuditChainHead, entries: Iterable[AuditRecord]) -> None:
        """Remember the segment that has led from the `previous` head to `head`, until the next update."""
        number = head.last
        if head.digest != previous.digest:  # otherwise, the segment was deleted
            events = extract_access_events(entries, number)
            self._appended[number] = _Page(_Span(number, number), previous.digest, head.digest, events)
        self._appended.pop(number - 2 * _UPDATE_INTERVAL_SEGMENTS, None)
        if number % _UPDATE_INTERVAL_SEGMENTS == 0:
            self.request_update()

    def request_update(self) -> None:
        """Have the leader compare the index with the hash chain."""
        self._wakeup.notify()

    async def maintain(self) -> None:
        """As the leader, update the index now and on each request. Never returns."""
        self._appended.clear()
        while True:
            if await self._try_update():
                await self._wakeup.wait()
            else:
                await trio.sleep(_RETRY_DELAY_SECONDS)

    async def _try_update(self) -> bool:
        try:
            head = await self._segments.read_head()
            if head.last >= _UPDATE_INTERVAL_SEGMENTS:
                await self._remove_obsolete_events(head)
                await self._index_uncovered_segments(head)
        except AcmeManagerError as error:
            _log.warning(
                "access index of the audit log not updated, will retry. Access reviews are slower until then. Check "
                "that storage is reachable and unsealed",
                error=error,
            )
            return False
        return True

    async def _remove_obsolete_events(self, head: AuditChainHead) -> None:
        """Remove what a restore has undone, what an interrupted update has left, and what has expired."""
        spans = await self._list_spans()
        while spans:
            page = await self._read_page(spans[-1])
            if page is not None and await self._ends_in_chain(page):
                break
            await self._purge_page(spans.pop())
        covered_from = float("inf")
        for span in reversed(spans):
            if not head.first <= span.last < covered_from:
                await self._purge_page(span)
                continue
            covered_from = span.first
            if span.first < head.first:
                page = await self._read_page(span)
                if page is not None:
                    events = [event for event in page.events if event.segment >= head.first]
                    await self._write_page(_Page(_Span(head.first, span.last), head.before, page.digest, events))
                await self._purge_page(span)

    async def _index_uncovered_segments(self, head: AuditChainHead) -> None:
        end = head.last - head.last % _UPDATE_INTERVAL_SEGMENTS + 1
        previous: _Span | None = None
        for span in (*await self._list_spans(), _Span(end, end)):
            numbers = range(previous.last + 1 if previous else head.first, span.first)
            if numbers:
                await self._index_segments(numbers, previous)
            previous = span

    async def _index_segments(self, numbers: range, previous: _Span | None) -> None:
        """Add segments to the `previous` page until that page is full, and then to new pages."""
        page = await self._read_page(previous) if previous else None
        page_bytes = len(_ENCODER.encode(page.events)) if page else 0
        for number in numbers:
            addition = self._appended.pop(number, None) or await self._read_segment(number)
            if addition is None:
                continue
            added_bytes = len(_ENCODER.encode(addition.events))
            if page is not None and _can_extend(page, addition) and page_bytes + added_bytes <= _MAX_PAGE_BYTES:
                page.span = _Span(page.span.first, number)
                page.digest = addition.digest
                page.events += addition.events
                page_bytes += added_bytes
            else:
                await self._save_if_changed(page, previous)
                page = addition
                page_bytes = added_bytes
        await self._save_if_changed(page, previous)

    async def _save_if_changed(self, page: _Page | None, previous: _Span | None) -> None:
        if page is None or page.span == previous:
            return
        await self._write_page(page)
        if previous is not None and previous.first == page.span.first:
            await self._purge_page(previous)

    async def _ends_in_chain(self, page: _Page) -> bool:
        segment = await self._segments.read_segment_record(page.span.last)
        return segment is not None and hash_audit_segment(segment) == page.digest

    async def _read_segment(self, number: int) -> _Page | None:
        """Return a page with the events of one segment, or None if the segment is missing."""
        record = await self._segments.read_segment_record(number)
        if record is None:
            return None
        events = extract_access_events(read_entries(record), number)
        return _Page(_Span(number, number), str(record.get("before", "")), hash_audit_segment(record), events)

    async def _list_spans(self) -> list[_Span]:
        spans = []
        for path in await self._deps.storage.list(keys.AUDIT_ACCESS_INDEX.build_path(self._deps.certificate_prefix)):
            first, _, last = path.rpartition("/")[2].partition("-")
            if first.isdecimal() and last.isdecimal() and int(first) <= int(last):
                spans.append(_Span(int(first), int(last)))
        return sorted(spans)

    async def _read_page(self, span: _Span) -> _Page | None:
        """Return a page, or None if the page is missing or damaged."""
        record = (await self._deps.storage.get(self._build_path(span))).value or {}
        with suppress(KeyError, TypeError, ValueError, zlib.error):
            events = _DECODER.decode_lines(zlib.decompress(base64.b64decode(record["events"])))
            if all(span.first <= event.segment <= span.last for event in events):
                return _Page(span, record["before"], record["digest"], events)
        return None

    async def _write_page(self, page: _Page) -> None:
        compressed = zlib.compress(_ENCODER.encode_lines(page.events), level=1)
        record = {
            "owner": formats.RECORD_OWNER,
            "before": page.before,
            "digest": page.digest,
            "events": base64.b64encode(compressed).decode(),
        }
        await self._deps.storage.put(self._build_path(page.span), record, expected=0)

    async def _purge_page(self, span: _Span) -> None:
        await self._deps.storage.purge(self._build_path(span))

    def _build_path(self, span: _Span) -> str:
        return keys.AUDIT_ACCESS_INDEX.build_path(self._deps.certificate_prefix, f"{span.first}-{span.last}")


def _can_extend(page: _Page, addition: _Page) -> bool:
    is_linked = addition.span.first == page.span.last + 1 and addition.before == page.digest
    return is_linked and addition.span.last - page.span.first < _MAX_PAGE_SEGMENTS
