"""Lists the deleted certificates that storage still knows.

A deleted certificate is a storage path without a current certificate. Storage hides the content of a deleted version,
so the names come from the copy that is kept for revocation, and the deletion's time and actor from the audit log.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Literal

import attrs
import msgspec

from acme_manager.domain.access import CertificateAccessFilter
from acme_manager.domain.audit import (
    DELETE_ACTION,
    RESTORE_ACTION,
    REVOKE_ACTION,
    AuditRecord,
    AuditSearchCriteria,
    sanitize_audit_text,
)
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.cleanup import compute_earliest_destruction_time
from acme_manager.domain.names import normalize_for_search
from acme_manager.domain.search import SearchTerms, matches_search_terms
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.errors import StorageUnavailable
from acme_manager.ports.storage import SecretVersionInfo
from acme_manager.services.audit.log import AuditLog
from acme_manager.services.revocation.revocation import UnrevokedCertificates
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.storage import keys
from acme_manager.util.concurrency import CooperativeIterator, map_concurrently, raise_on_timeout

_MAX_CONCURRENT_READS = 4
_LIST_TIMEOUT_SECONDS = 20.0

KeyHolder = Literal["server", "requester", ""]


class DeletedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that was deleted, with or without revocation."""

    id: CertificateId
    certificate: Certificate | None  # known while the certificate is valid
    valid_until: datetime | None
    deletion: AuditRecord | None
    revoked: bool | None  # None if the storage cleanup may have destroyed the certificate instead
    restorable_until: datetime | None = None  # at least; None if there is no limit, or if it is not restorable
    obstacle: str = ""  # why the certificate can't be restored

    @property
    def names(self) -> list[str]:
        """All names of the certificate, or else the primary name, if that is part of the ID."""
        if self.certificate is not None:
            return [str(identifier) for identifier in self.certificate.identifiers]
        return [self.id.domain] if self.id.domain else []

    @property
    def key_holder(self) -> KeyHolder:
        """Who has the private key. Empty if that is unknown, or if the certificate can't be restored."""
        if self.certificate is None or self.obstacle:
            return ""
        return "requester" if self.certificate.csr else "server"


class DeletedCertificatePage(msgspec.Struct, frozen=True):
    """One page of the list, and the number of entries on all pages."""

    entries: Sequence[DeletedCertificate]
    total: int


class _DeletedSecret(msgspec.Struct, frozen=True, kw_only=True):
    """What storage has of a deleted certificate."""

    id: CertificateId
    newest: SecretVersionInfo
    certificate: Certificate | None = None
    valid_until: datetime | None = None


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DeletedCertificateList:
    """Answers queries about deleted certificates, on any node."""

    deps: NodeDeps
    copies: UnrevokedCertificates
    audit: AuditLog

    async def read_page(
        self, access: CertificateAccessFilter, terms: SearchTerms, *, offset: int, limit: int
    ) -> DeletedCertificatePage:
        """Return a page of the deleted certificates that match: recent deletions first, the others by ID.

        No record of an existing certificate is read. Raises StorageUnavailable, StorageDenied, InvalidRequest.
        """
        self.deps.state.require_loaded(access.owner)
        timeout_error = StorageUnavailable(
            f"storage did not list the deleted certificates within {_LIST_TIMEOUT_SECONDS:g} s: try again, or select "
            "one owner"
        )
        with raise_on_timeout(_LIST_TIMEOUT_SECONDS, timeout_error):
            ids = self._sort_recent_first(await self._find_candidates(access, terms))
            if access.is_restricted:  # even the total must not reveal other names
                visible = [
                    secret
                    for secret in await self._read_secrets(ids)
                    if secret.certificate is not None and access.covers(secret.certificate)
                ]
                secrets: Sequence[_DeletedSecret] = visible[offset : offset + limit]
                total = len(visible)
            else:
                secrets = await self._read_secrets(ids[offset : offset + limit])
                total = len(ids)
            deletions = await self.find_deletions({secret.id: secret.newest.created for secret in secrets})
        return DeletedCertificatePage([self._describe(secret, deletions.get(secret.id)) for secret in secrets], total)

    async def find_deletions(self, written_at: Mapping[CertificateId, datetime]) -> Mapping[CertificateId, AuditRecord]:
        """Return the audit entries that deleted or revoked certificates, given when each was last written.

        The search covers a limited part of the audit log, so old deletions may be missing.
        """
        missing = {sanitize_audit_text(id.key): id for id in written_at}
        deletions = {}
        cursor = ""

        def is_relevant(entry: AuditRecord) -> bool:
            is_relevant_action = entry.action in {DELETE_ACTION, REVOKE_ACTION, RESTORE_ACTION}
            return is_relevant_action and entry.object in missing and not entry.refused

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

    async def _find_candidates(self, access: CertificateAccessFilter, terms: SearchTerms) -> Sequence[CertificateId]:
        """Return the IDs of the paths without a current certificate that match, and that the caller may see."""
        ids = await self._list_unused_paths(access.owner)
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
            if (id.key in names_by_key or not access.is_restricted)
            and matches_search_terms(terms, normalize_for_search(f"{id.key} {names_by_key.get(id.key, '')}"))
        ]

    async def _list_unused_paths(self, owner: str | None) -> Sequence[CertificateId]:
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

    def _sort_recent_first(self, ids: Sequence[CertificateId]) -> Sequence[CertificateId]:
        """Sort by the time of the deletion, as far as the audit entries in memory tell it."""
        entries = [
            entry
            for action in (DELETE_ACTION, REVOKE_ACTION)
            for entry in self.audit.recent_entries_for_action(action)
            if not entry.refused
        ]
        numbers = {entry.object: entry.number for entry in sorted(entries, key=lambda entry: entry.number)}
        return sorted(ids, key=lambda deleted_id: (-numbers.get(deleted_id.key, 0), deleted_id.key))

    async def _read_secrets(self, ids: Sequence[CertificateId]) -> Sequence[_DeletedSecret]:
        secrets = await map_concurrently(self._read_secret, ids, max_concurrency=_MAX_CONCURRENT_READS)
        return [secret for secret in secrets if secret is not None]

    async def _read_secret(self, id: CertificateId) -> _DeletedSecret | None:
        """Return None if the secret is not deleted: it has just been written, or belongs to another program."""
        history = await self.deps.storage.list_versions(keys.build_certificate_path(self.deps.certificate_prefix, id))
        if not history or not (history[-1].deleted or history[-1].destroyed):
            return None
        newest = history[-1]
        for copy in await self.copies.list_valid_copies(id):
            if copy.info.version == newest.version and copy.stored is not None:
                return _DeletedSecret(
                    id=id, newest=newest, certificate=copy.stored.certificate, valid_until=copy.info.not_after
                )
        return _DeletedSecret(id=id, newest=newest)

    def _describe(self, secret: _DeletedSecret, deletion: AuditRecord | None) -> DeletedCertificate:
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
            obstacle = "The certificate was revoked."
        return DeletedCertificate(
            id=secret.id,
            certificate=secret.certificate,
            valid_until=secret.valid_until,
            deletion=deletion,
            revoked=revoked,
            restorable_until=destroyed_from if flags.cleanup and not obstacle else None,
            obstacle=obstacle,
        )
