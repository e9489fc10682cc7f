"""Remembers which first downloads of private keys the hash chain has, so that no node records a download again.

The index is stored in numbered pages, of which only the newest page changes. A new leader finds the newest downloads in
the shared map, so the index may lag behind the chain, and is rarely written. A lost page only causes repeated entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from acme_manager.common.errors import RecordTooLarge, StaleVersion, StorageDenied, Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.audit.chain import AuditChainHead
from acme_manager.domain.audit.entries import AuditRecord, collect_key_read_ids
from acme_manager.domain.cluster import formats
from acme_manager.server.services.runtime.dependencies import NodeDeps

_PAGE_IDS = 4000
_MAX_PAGES = 50
_MAX_LAG_ENTRIES = 500
_MAX_LAG_SEGMENTS = 50
_MAX_CONCURRENT_READS = 4


class _Page(msgspec.Struct):
    number: int
    ids: set[str] = set()
    version: int = 0
    is_saved: bool = True


class KeyReadIndex:
    """The leader's index of the newest 200,000 first downloads. Calls that wait must not overlap."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._pages: list[_Page] = []  # the oldest first
        self._dropped_numbers: list[int] = []
        self._saved_head = AuditChainHead()

    def __contains__(self, entry_id: str) -> bool:
        return any(entry_id in page.ids for page in self._pages)

    async def load(self) -> None:
        """Read the index at the start of a term. Raises Unavailable."""
        self._saved_head = AuditChainHead()
        with suppress(StorageDenied):
            paths = await self._deps.storage.list(keys.AUDIT_KEY_READS.build_path(self._deps.certificate_prefix))
            names = (path.rpartition("/")[2] for path in paths)
            numbers = sorted(int(name) for name in names if name.isdecimal())
            self._pages = list(await map_concurrently(self._read_page, numbers, max_concurrency=_MAX_CONCURRENT_READS))

    def add_stored_entries(self, entries: Iterable[AuditRecord]) -> None:
        """Remember the downloads among entries that are in the hash chain."""
        for entry_id in collect_key_read_ids(entries):
            if entry_id in self:
                continue
            if not self._pages or len(self._pages[-1].ids) >= _PAGE_IDS:
                self._pages.append(_Page(self._pages[-1].number + 1 if self._pages else 1))
            self._pages[-1].ids.add(entry_id)
            self._pages[-1].is_saved = False
        while len(self._pages) > _MAX_PAGES:
            self._dropped_numbers.append(self._pages.pop(0).number)

    async def save_if_due(self, head: AuditChainHead) -> None:
        """Write the changed pages if the chain has grown far enough. After a failure, the next call tries again."""
        is_due = (
            head.entry - self._saved_head.entry >= _MAX_LAG_ENTRIES
            or head.last - self._saved_head.last >= _MAX_LAG_SEGMENTS
        )
        if not is_due:
            return
        with suppress(Unavailable, StorageDenied, StaleVersion, RecordTooLarge):
            for page in self._pages:
                if not page.is_saved:
                    await self._write_page(page)
            while self._dropped_numbers:
                await self._deps.storage.purge(self._build_page_path(self._dropped_numbers.pop()))
            self._saved_head = head

    async def _read_page(self, number: int) -> _Page:
        stored = await self._deps.storage.get(self._build_page_path(number))
        return _Page(number, set(str((stored.value or {}).get("ids", "")).split()), stored.version)

    async def _write_page(self, page: _Page) -> None:
        stored = await self._read_page(page.number)  # a former leader's write may have arrived late
        page.ids |= stored.ids
        record = {"owner": formats.RECORD_OWNER, "ids": " ".join(sorted(page.ids))}
        await self._deps.storage.put(self._build_page_path(page.number), record, expected=stored.version)
        page.is_saved = True

    def _build_page_path(self, number: int) -> str:
        return keys.AUDIT_KEY_READS.build_path(self._deps.certificate_prefix, str(number))
