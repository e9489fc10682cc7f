"""Finds deleted certificates by name, serial number or fingerprint, without reading all of them for each search."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter, OwnerData
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import GlobalQuery, matches_search_terms
from acme_manager.server.services.certificate_store.archive import ArchiveEntry
from acme_manager.server.services.certificates.deleted_list import (
    DeletedCertificate,
    DeletedCertificateList,
    DeletedSource,
)
from acme_manager.server.services.features.search.identifiers import (
    contains_any_digest,
    digest_identifier,
    pack_identifier_digests,
)
from acme_manager.server.services.features.search.storage_index import SearchCoverage, StorageIndex
from acme_manager.server.services.revocation.wiring import RevocationServices
from acme_manager.server.services.runtime.dependencies import NodeDeps


class _DeletedSummary(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    owner: str
    search_text: str
    certificate: Certificate | None = None  # None if storage has only the path
    digests: bytes = b""


class DeletedSearch:
    """Searches the list of deleted certificates."""

    def __init__(self, deps: NodeDeps, revocation: RevocationServices, deleted: DeletedCertificateList) -> None:
        self._certificates = deps.state.certificates
        self._deleted = deleted
        self._archive = revocation.archive
        self._copies = revocation.unrevoked
        self._index = StorageIndex("Deleted certificates", self._list_sources, self._summarize)
        self._certificates.add_listener(self._on_certificate_changed)
        deps.tasks.on_every_node.add_loops(self._index.run_update_loop)

    async def find(
        self, access: CertificateAccessFilter, query: GlobalQuery, limit: int, coverage: SearchCoverage
    ) -> tuple[Sequence[DeletedCertificate], int]:
        """Return the first matches, recent deletions first, and the number of all matches."""
        digests = list(map(digest_identifier, query.identifiers))

        def matches(_source: DeletedSource, summary: _DeletedSummary | None) -> bool:
            return (
                summary is not None
                and (
                    matches_search_terms(query.terms, summary.search_text)
                    or contains_any_digest(summary.digests, digests)
                )
                and access.covers(summary.certificate or OwnerData(summary.owner))
            )

        entries: Mapping[DeletedSource, DeletedCertificate] = {}
        sources: Sequence[DeletedSource] = ()
        for _attempt in range(2):
            sources = sorted(await self._index.find_sources(matches, coverage), key=_get_sort_key)
            with coverage.limit_storage_step(self._index.subject):
                entries = await self._deleted.read_entries(sources[:limit])
            if len(entries) == len(sources[:limit]) or self._index.subject in coverage.gaps:
                break
            self._index.invalidate_listing()  # a match was restored, revoked or destroyed
        visible = [entry for entry in entries.values() if access.covers(entry.certificate or OwnerData(entry.id.owner))]
        return visible, len(visible) + len(sources[limit:])

    def _on_certificate_changed(self, key: str) -> None:
        if self._certificates.get(key) is None:
            self._index.invalidate_listing()

    async def _list_sources(self) -> Collection[DeletedSource]:
        return await self._deleted.list_sources(ALL_CERTIFICATES, ())

    async def _summarize(self, source: DeletedSource) -> _DeletedSummary | None:
        if isinstance(source, ArchiveEntry):
            archived = await self._archive.read(source)
            return (
                None
                if archived is None
                else _build_summary(archived.stored, pack_identifier_digests([archived.stored]))
            )
        # The content at a path can change, so VersionSearch finds its serial numbers and fingerprints.
        with suppress(InvalidRequest):  # the path is from another program
            copies = await self._copies.list_valid_copies(source)
            newest = max(copies, key=lambda copy: copy.info.version, default=None)
            if newest is not None and newest.stored is not None:
                return _build_summary(newest.stored)
            return _DeletedSummary(owner=source.owner, search_text=normalize_for_search(source.key))
        return None


def _build_summary(stored: StoredCertificate, digests: bytes = b"") -> _DeletedSummary:
    certificate = msgspec.structs.replace(stored.certificate, quoted_csr=msgspec.UNSET, others="")
    search_text = normalize_for_search(f"{certificate.key} {certificate.domain} {certificate.san}")
    return _DeletedSummary(owner=certificate.owner, search_text=search_text, certificate=certificate, digests=digests)


def _get_sort_key(source: DeletedSource) -> tuple[int, str]:
    return (0, source.key) if isinstance(source, CertificateId) else (-source.position, source.path)
