"""Separates a certificate's versions from those of its predecessors: the deleted certificates that had its ID."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import takewhile

import attrs

from acme_manager.common.errors import StorageDenied
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.identity import has_derived_uid, is_replacement
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.server.services.certificate_store.archive import ArchivedCertificate, ArchiveReader
from acme_manager.server.services.certificate_store.versions import LoadedVersion


@attrs.frozen(kw_only=True)
class PathHistory:
    """What is stored under an ID. `versions` are `in_storage`, completed from `copies` (by serial number)."""

    id: CertificateId
    in_storage: Sequence[LoadedVersion]
    copies: Mapping[str, LoadedVersion]
    versions: Sequence[LoadedVersion]

    async def mark_predecessors(self, published: Certificate | None, archive: ArchiveReader) -> list[LoadedVersion]:
        """Return the versions, with `is_predecessor` set on all but those of the last certificate that had the ID."""
        latest = self._find_latest_record(published)
        archived_serials = await self._read_archived_serials(latest, archive)
        since_deletion = 1 + len(list(takewhile(lambda version: not version.info.deleted, self.in_storage[1:])))
        marked = []
        for position, version in enumerate(self.versions):
            stored = version.stored
            if stored is None or stored.certificate is latest:
                is_own = True
            elif latest is not None and not (has_derived_uid(stored.certificate) and has_derived_uid(latest)):
                is_own = latest.uid in {stored.certificate.uid, self._get_uid_of_copy(version)}
            elif version.info.serial in archived_serials:
                is_own = False
            elif latest is None:
                is_own = position < since_deletion or bool(version.info.unrevoked)
            elif since_deletion <= position < len(self.in_storage):  # perhaps from before the certificate's restoration
                is_own = is_replacement(latest, stored.certificate)
            else:  # a deletion leaves copies, but so does a rename
                is_listed = version.info.serial in list_current_and_previous_serials(latest)
                is_own = not version.has_copy or is_listed or _share_name(latest, stored.certificate)
            marked.append(attrs.evolve(version, is_predecessor=not is_own))
        if self.in_storage and marked[0].is_predecessor:  # a copy from before a rename has the same version number
            marked.insert(0, self.in_storage[0])
        return marked

    def _get_uid_of_copy(self, version: LoadedVersion) -> str:
        """Return the UID that a restoration has added to the copy of a version, or an empty string."""
        copy = self.copies.get(version.info.serial)
        if copy is None or copy.stored is None or copy.info.fingerprint != version.info.fingerprint:
            return ""
        return copy.stored.certificate.uid

    def _find_latest_record(self, published: Certificate | None) -> Certificate | None:
        """Return the last certificate that had the ID; None if its record is destroyed or hidden."""
        if not self.in_storage:
            return published
        if self.in_storage[0].stored is not None:
            return self.in_storage[0].stored.certificate
        newest = self.versions[0]
        if published is None and newest.stored is not None and not newest.info.destroyed:
            return newest.stored.certificate
        return published

    async def _read_archived_serials(self, latest: Certificate | None, archive: ArchiveReader) -> set[str]:
        """Return the serial numbers of the predecessors, if UIDs can't tell the versions apart."""
        serials = set[str]()
        may_have_predecessor = self.copies or any(version.info.deleted for version in self.in_storage[1:])
        if may_have_predecessor and (latest is None or has_derived_uid(latest)):
            with suppress(StorageDenied):
                for archived in await archive.find(self.id):
                    if latest is None or not archived.is_version_of(latest):
                        serials |= archived.serials
        return serials


def select_archived_versions(
    archived: ArchivedCertificate, versions: Sequence[LoadedVersion], *, is_id_taken: bool
) -> list[LoadedVersion]:
    """Return the versions of one deleted certificate among the marked versions under its former ID."""
    deleted = archived.stored.certificate
    selected = []
    for version in versions:
        if version.stored is None or (is_id_taken and not version.is_predecessor):
            continue
        certificate = version.stored.certificate
        is_listed = version.info.serial in archived.serials
        if certificate.uid == deleted.uid and (is_listed or not has_derived_uid(certificate)):
            selected.append(version)
    return selected


def _share_name(first: Certificate, second: Certificate) -> bool:
    first_names = collect_certificate_names(first.domain, first.san)
    return not first_names.isdisjoint(collect_certificate_names(second.domain, second.san))
