"""Lists the deleted certificates that storage still knows.

Restorable certificates are in the archive. The list also has the storage paths without a current certificate for which
the archive has nothing: their certificates were revoked, or deleted without an archive record. Storage hides their
content, so the names come from the copy for revocation, and the time and the actor from the audit log.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Literal

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.ports.storage import SecretVersionInfo
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently, raise_on_timeout
from acme_manager.common.util.paging import KeyedRow, Page, PageSelector, SortKey, sort_with_keys
from acme_manager.domain.access.filter import CertificateAccessFilter, OwnerData
from acme_manager.domain.audit.actions import DELETE_ACTION, RESTORE_ACTION, REVOKE_ACTION
from acme_manager.domain.audit.entries import SYSTEM_ACTOR, AuditRecord
from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.cleanup import compute_earliest_destruction_time
from acme_manager.domain.certificates.issued import iter_previous_certificates
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import SearchTerms, matches_search_terms
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.archive import (
    ArchivedCertificate,
    ArchiveEntry,
    CertificateArchive,
    Deletion,
    can_reissue_after_revocation,
    compute_id_digest,
    compute_version_deletion_id,
)
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    CertificateVersionStore,
    LoadedVersion,
)
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_READS = 4
_MAX_RESTORABILITY_CHECKS = 100
_LIST_TIMEOUT_SECONDS = 20.0
_REVOKED_OBSTACLE = "The certificate was revoked."

DeletedKeyHolder = Literal["server", "requester", ""]


class DeletedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that was deleted, with or without revocation."""

    id: CertificateId
    deletion_id: str
    is_id_taken: bool = False  # by a later certificate
    certificate: Certificate | None  # outside the archive, known only while the certificate is valid
    valid_until: datetime | None
    deletion: Deletion | None
    revoked: bool | None  # None if the storage cleanup may have destroyed the certificate instead
    restorable_until: datetime | None = None  # at least; None if there is no limit, or if it is not restorable
    obstacle: str = ""  # why the certificate can't be restored
    # The unexpired and unrevoked versions that are client certificates of a private CA.
    client_versions: Sequence[CertificateVersion] = ()

    @property
    def names(self) -> list[str]:
        """All names of the certificate, or else the primary name, if that is part of the ID."""
        if self.certificate is not None:
            return [str(identifier) for identifier in self.certificate.identifiers]
        return [self.id.domain] if self.id.domain else []

    @property
    def key_holder(self) -> DeletedKeyHolder:
        """Who has the private key. Empty if that is unknown, or if the certificate can't be restored."""
        if self.certificate is None or self.obstacle:
            return ""
        return "server" if self.certificate.is_key_on_server else "requester"


class _DeletedSecret(msgspec.Struct, frozen=True, kw_only=True):
    """What storage has of a deleted certificate that is not in the archive."""

    id: CertificateId
    newest: SecretVersionInfo
    certificate: Certificate | None = None
    valid_until: datetime | None = None
    client_versions: Sequence[CertificateVersion] = ()


DeletedSource = ArchiveEntry | CertificateId  # the ID stands for a path without a current certificate


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DeletedCertificateList:
    """Answers queries about deleted certificates, on any node."""

    deps: NodeDeps
    copies: UnrevokedCertificates
    audit: AuditLog
    archive: CertificateArchive
    versions: CertificateVersionStore

    async def read_page(
        self, access: CertificateAccessFilter, terms: SearchTerms, select_page: PageSelector
    ) -> Page[DeletedCertificate]:
        """Return a page of the deleted certificates that match. Recent deletions come first.

        No record of an existing certificate is read. Raises StorageUnavailable, StorageDenied, InvalidRequest.
        """
        self.deps.state.require_loaded(access.owner)
        timeout_error = StorageUnavailable(
            f"storage did not list the deleted certificates within {_LIST_TIMEOUT_SECONDS:g} s: try again, or select "
            "one owner"
        )
        with raise_on_timeout(_LIST_TIMEOUT_SECONDS, timeout_error):
            page = await select_page(partial(self._list_matching_sources, access, terms))
            entries = await self.read_entries(page.rows)
        return page.with_rows(
            entry for entry in entries.values() if access.covers(entry.certificate or OwnerData(entry.id.owner))
        )

    async def find_restorable(self, id: CertificateId, access: CertificateAccessFilter) -> Sequence[DeletedCertificate]:
        """Return the restorable certificates that had an ID. Recent deletions come first. Raises like `read_page`."""
        return [
            entry
            for entry in await self.find(id)
            if not entry.obstacle and access.covers(entry.certificate or OwnerData(entry.id.owner))
        ]

    async def find(self, id: CertificateId) -> Sequence[DeletedCertificate]:
        """Return the deleted certificates that had an ID. Recent deletions come first. Raises like `read_page`."""
        entries = [await self._describe_archived(archived) for archived in await self.archive.find(id)]
        if self.deps.state.certificates.get(id.key) is None and not entries:
            entries += (await self.read_entries([id])).values()
        return [entry for entry in entries if entry is not None]

    async def list_possibly_restorable(self, owner: str) -> Sequence[str]:
        """Return the ID digests of an owner's restorable certificates. Sources beyond a limit are included unread."""
        sources = await self.list_sources(CertificateAccessFilter(owner), ())
        entries = await self.read_entries(sources[:_MAX_RESTORABILITY_CHECKS])
        restorable = [source for source, entry in entries.items() if not entry.obstacle]
        return [
            source.id_digest if isinstance(source, ArchiveEntry) else compute_id_digest(source)
            async for source in CooperativeIterator([*restorable, *sources[_MAX_RESTORABILITY_CHECKS:]])
        ]

    async def _find_deletions(
        self, written_at: Mapping[CertificateId, datetime]
    ) -> Mapping[CertificateId, AuditRecord]:
        """Return the audit entries that deleted or revoked certificates, given when each was last written.

        The search covers a limited part of the audit log, so old deletions may be missing.
        """
        missing = {sanitize_audit_text(id.key): id for id in written_at}
        deletions = {}
        cursor = ""

        def is_relevant(entry: AuditRecord) -> bool:
            is_relevant_action = entry.action in {DELETE_ACTION, REVOKE_ACTION, RESTORE_ACTION}
            # The cleanup also revokes the earlier versions of a certificate that someone else has deleted.
            is_automatic = entry.actor == SYSTEM_ACTOR and not entry.on_behalf_of
            is_cleanup = is_automatic and entry.reason == "superseded"
            return is_relevant_action and entry.object in missing and not (entry.refused or is_cleanup)

        while missing:
            since = to_unix_milliseconds(min(written_at[id] for id in missing.values()))
            limit = len(missing)
            query = AuditSearchCriteria(since=since, seen=is_relevant)
            page = await self.audit.search(query, limit=limit, before=cursor)
            for entry in page.entries:
                id = missing.pop(entry.object, None)
                if id is None or entry.action == RESTORE_ACTION:  # the deletion after a restore may have no entry
                    continue
                if entry.at >= to_unix_milliseconds(written_at[id]):
                    deletions[id] = entry
            cursor = page.cursor
            if len(page.entries) < limit or not cursor:
                break
        return deletions

    async def _list_matching_sources(
        self, access: CertificateAccessFilter, terms: SearchTerms
    ) -> Sequence[KeyedRow[DeletedSource]]:
        """Return the sources of all pages, in order. Only a search or a restricted token needs to read the sources."""
        sources = await self.list_sources(access, terms)
        if terms or access.is_restricted:
            entries = await self.read_entries(sources)
            sources = [
                source
                async for source, entry in CooperativeIterator(entries.items())
                if access.covers(entry.certificate or OwnerData(entry.id.owner)) and _matches_search(entry, terms)
            ]
        return await self._sort_recent_first(sources)

    async def list_sources(self, access: CertificateAccessFilter, terms: SearchTerms) -> Sequence[DeletedSource]:
        """Return where the entries of the list are stored."""
        unused_ids = await self.list_unused_paths(access.owner)
        entries = await self.archive.list_entries(access.owner)
        id_digests = {entry.id_digest for entry in entries}
        ids = [id async for id in CooperativeIterator(unused_ids) if compute_id_digest(id) not in id_digests]
        return [*await self._narrow_paths(ids, access, terms), *entries]

    async def _narrow_paths(
        self, ids: Sequence[CertificateId], access: CertificateAccessFilter, terms: SearchTerms
    ) -> Sequence[CertificateId]:
        """Return the IDs of the paths without a current certificate that match, and that the caller may see."""
        if not ids or not (terms or access.is_restricted):
            return ids
        names_by_key: dict[str, str] = {}
        for certificate in await self.copies.list_certificates_of_owner(access.owner):
            if access.covers(certificate):
                names = f"{names_by_key.get(certificate.key, '')} {certificate.domain} {certificate.san}"
                names_by_key[certificate.key] = names
        return [
            id
            for id in ids
            if (id.key in names_by_key or access.covers(OwnerData(id.owner)))
            and matches_search_terms(terms, normalize_for_search(f"{id.key} {names_by_key.get(id.key, '')}"))
        ]

    async def list_unused_paths(self, owner: str | None) -> Sequence[CertificateId]:
        """Return the IDs of an owner, or (None) of all, that have a storage path but no current certificate."""
        prefix = self.deps.certificate_prefix
        if owner is None:
            paths = await self.deps.storage.list(prefix, skip=keys.build_internal_records_prefix(prefix))
        else:
            folder = f"{keys.strip_slashes(prefix)}/{owner}"
            keys.reject_reserved_owner(owner, "owner")
            keys.validate_storage_path(folder)
            paths = await self.deps.storage.list(folder, skip=keys.build_internal_records_prefix(folder))
        ids = []
        async for path in CooperativeIterator(paths):
            id = keys.parse_certificate_path(prefix, path)
            if id is not None and self.deps.state.certificates.get(id.key) is None:
                ids.append(id)
        return ids

    async def _sort_recent_first(self, sources: Sequence[DeletedSource]) -> Sequence[KeyedRow[DeletedSource]]:
        """Sort by the time of the deletion, as far as the archive and the audit entries in memory tell it."""
        entries = [
            entry
            for action in (DELETE_ACTION, REVOKE_ACTION)
            for entry in self.audit.recent_entries_for_action(action)
            if not entry.refused
        ]
        times = {entry.object: entry.at for entry in sorted(entries, key=lambda entry: entry.number)}

        def get_sort_key(source: DeletedSource) -> SortKey:
            if isinstance(source, ArchiveEntry):
                return -source.position, source.id_digest
            return -times.get(source.key, 0), source.key

        return await sort_with_keys(sources, get_sort_key)

    async def read_entries(self, sources: Sequence[DeletedSource]) -> Mapping[DeletedSource, DeletedCertificate]:
        """Return the deleted certificates that these sources still have."""
        results = await map_concurrently(self._read_source, sources, max_concurrency=_MAX_CONCURRENT_READS)
        deletions = await self._find_deletions(
            {result.id: result.newest.created for result in results if isinstance(result, _DeletedSecret)}
        )
        entries: dict[DeletedSource, DeletedCertificate] = {}
        for source, result in zip(sources, results, strict=True):
            if isinstance(result, _DeletedSecret):
                entries[source] = self._describe_secret(result, deletions.get(result.id))
            elif result is not None:
                entries[source] = result
        return entries

    async def _read_source(self, source: DeletedSource) -> DeletedCertificate | _DeletedSecret | None:
        if isinstance(source, CertificateId):
            return await self._read_secret(source)
        archived = await self.archive.read(source)
        return None if archived is None else await self._describe_archived(archived)

    async def _describe_archived(self, archived: ArchivedCertificate) -> DeletedCertificate | None:
        """Return None if the certificate exists, because its deletion or its restore was interrupted."""
        certificate = archived.stored.certificate
        current = self.deps.state.certificates.get(certificate.key)
        if current is not None and archived.is_version_of(current):
            return None
        revoked = self.deps.state.serials.look_up(certificate).is_revoked
        expires_at = archived.expires_at
        is_valid = not revoked and expires_at is not None and expires_at > self.deps.clock.now()
        is_restorable = not revoked or can_reissue_after_revocation(archived.stored, self.deps.issuers)
        last = self.versions.wrap_stored_version(archived.version, archived.stored)
        earlier = await self._read_earlier_versions(last, certificate)
        return DeletedCertificate(
            id=CertificateId.from_key(certificate.key),
            deletion_id=archived.deletion_id,
            is_id_taken=current is not None,
            certificate=certificate,
            valid_until=expires_at if is_valid else None,
            deletion=archived.deletion,
            revoked=revoked,
            restorable_until=archived.retained_until if self.deps.context.flags.cleanup and is_restorable else None,
            obstacle="" if is_restorable else _REVOKED_OBSTACLE,
            client_versions=self.versions.select_client_versions([last, *earlier]),
        )

    async def _read_earlier_versions(self, last: LoadedVersion, certificate: Certificate) -> Sequence[LoadedVersion]:
        """Return the valid earlier versions of an archived certificate. A record of 0.7.0 has only their serials."""
        if not certificate.others or (last.stored is not None and last.stored.issued):
            return self.versions.list_other_valid_certificates(last, certificate.id)
        serials = {previous.serial for previous in iter_previous_certificates(certificate)}
        return [copy for copy in await self.copies.list_valid_copies(certificate.id) if copy.info.serial in serials]

    async def _read_secret(self, id: CertificateId) -> _DeletedSecret | None:
        """Return None if the secret is not deleted: it has just been written, or belongs to another program."""
        history = await self.deps.storage.list_versions(keys.build_certificate_path(self.deps.certificate_prefix, id))
        if not history or not (history[-1].deleted or history[-1].destroyed):
            return None
        newest = history[-1]
        copies = await self.copies.list_valid_copies(id)
        # A destroyed version has no deletion ID by which it could be revoked.
        client_versions = () if newest.destroyed else self.versions.select_client_versions(copies)
        secret = _DeletedSecret(id=id, newest=newest, client_versions=client_versions)
        for copy in copies:
            if copy.info.version == newest.version and copy.stored is not None:
                return replace(secret, certificate=copy.stored.certificate, valid_until=copy.info.not_after)
        return secret

    def _describe_secret(self, secret: _DeletedSecret, deletion: AuditRecord | None) -> DeletedCertificate:
        flags = self.deps.context.flags
        destroyed_from = compute_earliest_destruction_time(secret.newest.created, secret.valid_until)
        may_be_cleaned_up = flags.cleanup and (
            flags.cleanup_cert_revoke_last_version or destroyed_from <= self.deps.clock.now()
        )
        revoked: bool | None = False
        obstacle = ""
        if secret.certificate is not None:
            obstacle = "The certificate was destroyed in storage." if secret.newest.destroyed else ""
        elif deletion is not None and deletion.action == REVOKE_ACTION:
            revoked = True
        elif secret.newest.destroyed and may_be_cleaned_up:
            revoked = None
            obstacle = "The certificate was revoked, or the storage cleanup has destroyed it."
        elif secret.newest.destroyed:
            revoked = True
        if revoked:
            obstacle = _REVOKED_OBSTACLE
        return DeletedCertificate(
            id=secret.id,
            deletion_id=compute_version_deletion_id(secret.id, secret.newest.version, secret.newest.created),
            certificate=secret.certificate,
            valid_until=secret.valid_until,
            deletion=_describe_deletion(deletion) if deletion else None,
            revoked=revoked,
            restorable_until=destroyed_from if flags.cleanup and not obstacle else None,
            obstacle=obstacle,
            client_versions=secret.client_versions,
        )


def _describe_deletion(entry: AuditRecord) -> Deletion:
    return Deletion(at=entry.at, actor=entry.on_behalf_of or entry.actor, purpose=entry.purpose)


def _matches_search(entry: DeletedCertificate, terms: SearchTerms) -> bool:
    names = f"{entry.certificate.domain} {entry.certificate.san}" if entry.certificate else ""
    return matches_search_terms(terms, normalize_for_search(f"{entry.id.key} {names}"))
