"""Finds revoked certificates, of which storage keeps only the audit entry, by name, serial number or fingerprint."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.audit.actions import REVOKE_ACTION
from acme_manager.domain.audit.entries import AuditRecord, exclude_known_entries
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.domain.text.search import GlobalQuery, matches_search_terms
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.audit.segments import AuditSegmentStore
from acme_manager.server.services.features.search.identifiers import contains_any_digest, digest_identifier
from acme_manager.server.services.features.search.storage_index import SearchCoverage, StorageIndex
from acme_manager.server.services.runtime.dependencies import NodeDeps

_BLOCK_SEGMENTS = 16  # summarized together, because most segments have no revocation


class _RevocationSummary(msgspec.Struct, frozen=True, gc=False):
    owner: str
    search_text: str
    digests: bytes


class RevokedSearch:
    """Searches the revocations in the whole audit log. Segments never change, so the index reads a full block once."""

    def __init__(self, deps: NodeDeps, audit: AuditLog) -> None:
        self._audit = audit
        self._segments = AuditSegmentStore(deps.storage, deps.certificate_prefix)
        self._index = StorageIndex("Revoked certificates", self._list_blocks, self._summarize_block)
        deps.tasks.on_every_node.add_loops(self._index.run_update_loop)

    async def find(
        self, visible: AuditSearchCriteria, query: GlobalQuery, coverage: SearchCoverage
    ) -> Sequence[AuditRecord]:
        """Return the `visible` entries of the matching revocations, newest first."""
        digests = list(map(digest_identifier, query.identifiers))

        def matches(summary: _RevocationSummary) -> bool:
            return visible.owner in {None, summary.owner} and (
                matches_search_terms(query.terms, summary.search_text) or contains_any_digest(summary.digests, digests)
            )

        candidates = list(filter(_is_revocation, self._audit.recent_entries_for_action(REVOKE_ACTION)))
        self._index.invalidate_listing()
        blocks = await self._index.find_sources(lambda _block, summaries: any(map(matches, summaries)), coverage)
        with coverage.limit_storage_step(self._index.subject):
            for block in sorted(blocks, key=lambda block: block.start, reverse=True):
                candidates += await self._read_revocations(block)
        entries = [
            entry
            async for entry in CooperativeIterator(candidates)
            if matches(_summarize(entry)) and visible.matches(entry)
        ]
        return sorted(exclude_known_entries(entries, ()), key=lambda entry: (entry.at, entry.number), reverse=True)

    async def _list_blocks(self) -> Collection[range]:
        head = await self._segments.read_head()
        starts = range(head.first - head.first % _BLOCK_SEGMENTS, head.last + 1, _BLOCK_SEGMENTS)
        return [
            range(max(start, head.first), min(start + _BLOCK_SEGMENTS, head.last + 1)) for start in reversed(starts)
        ]

    async def _summarize_block(self, block: range) -> Sequence[_RevocationSummary]:
        return tuple(map(_summarize, await self._read_revocations(block)))

    async def _read_revocations(self, block: range) -> list[AuditRecord]:
        revocations: list[AuditRecord] = []
        for number in block:
            revocations += filter(_is_revocation, await self._segments.read_segment_entries(number))
        return revocations


def _is_revocation(entry: AuditRecord) -> bool:
    return entry.action == REVOKE_ACTION and bool(entry.serial) and not entry.refused


def _summarize(entry: AuditRecord) -> _RevocationSummary:
    identifiers = map(normalize_serial, filter(None, (entry.serial, entry.sha256, entry.sha1)))
    search_text = normalize_for_search(f"{entry.object} {entry.names}")
    return _RevocationSummary(entry.owner, search_text, b"".join(map(digest_identifier, identifiers)))
