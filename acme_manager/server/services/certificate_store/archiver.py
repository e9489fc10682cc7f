"""Copies certificates from their paths into the archive of deleted certificates."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import attrs
import structlog
import trio

from acme_manager.common.errors import StorageDenied
from acme_manager.common.ports.storage import SecretVersionInfo
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.identity import has_derived_uid
from acme_manager.server.services.certificate_store.archive import (
    ArchivedCertificate,
    CertificateArchive,
    Deletion,
    can_reissue_after_revocation,
)
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore, LoadedVersion
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_DELETE_AGAIN_TIMEOUT_SECONDS = 10.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateArchiver:
    """Archives certificates on the leader, within a job for their ID. Raises StorageUnavailable, StorageDenied."""

    deps: NodeDeps
    archive: CertificateArchive
    versions: CertificateVersionStore

    async def archive_before_deletion(self, id: CertificateId, deletion: Deletion) -> None:
        """Archive the current version of a certificate."""
        newest = await self._find_newest_version(id)
        for current in await self.versions.read_newest(id):
            if current.stored is not None:
                written_at = newest.created if newest else current.info.created
                await self._save(
                    ArchivedCertificate(
                        stored=current.stored, version=current.info.version, written_at=written_at, deletion=deletion
                    )
                )

    async def archive_after_revocation(self, current: LoadedVersion, deletion: Deletion) -> None:
        """Archive the settings of a revoked certificate, if a restore can issue a new version."""
        if current.stored is None or not can_reissue_after_revocation(current.stored, self.deps.issuers):
            return
        archived = ArchivedCertificate(
            stored=current.stored, version=current.info.version, written_at=current.info.created, deletion=deletion
        )
        await self.archive.save(archived.as_revoked(deletion.at))

    async def archive_before_reuse(self, successor: Certificate) -> None:
        """Archive the deleted certificate whose path `successor` is about to take, unless that was done before."""
        try:
            await self.collect_deleted(successor.id)
        except StorageDenied as error:  # storing the new certificate matters more
            _log.error(
                "storage denied access to a deleted certificate, which can no longer be restored now that a new "
                "certificate has its ID; correct the Vault policy",
                key=successor.key,
                error=error,
            )

    async def collect_deleted(self, id: CertificateId) -> Sequence[ArchivedCertificate]:
        """Return the deleted certificates that had an ID. Recent deletions come first.

        A certificate that was deleted without an archive record exists only at its path, and is archived.
        """
        known = await self.archive.find(id)
        newest = await self._find_soft_deleted_version(id)
        if newest is None or any(_is_version_of(archived, newest) for archived in known):
            return known
        path = self._build_path(id)
        try:
            await self.deps.storage.undelete(path, newest.version)  # storage hides the content of a deleted version
            stored = (await self.versions.read_version(id, newest.version)).stored
            if stored is None or not stored.cert:  # the restore of a backup leaves an empty version
                return known
            found = ArchivedCertificate(
                stored=stored,
                version=newest.version,
                written_at=newest.created,
                may_share_uid=has_derived_uid(stored.certificate),
            )
            await self._save(found)
        finally:
            with trio.move_on_after(_DELETE_AGAIN_TIMEOUT_SECONDS, shield=True):
                await self.deps.storage.delete(path)
        return [found, *known]

    async def is_at_former_path(self, archived: ArchivedCertificate) -> bool:
        """Return True if a deleted certificate is still the newest version at its path."""
        newest = await self._find_soft_deleted_version(archived.stored.certificate.id)
        if newest is None or not _is_version_of(archived, newest):
            return False
        deletions = await self.archive.find(archived.stored.certificate.id)
        return not deletions or deletions[0].deletion_id == archived.deletion_id

    async def _save(self, archived: ArchivedCertificate) -> None:
        if not self.deps.state.serials.look_up(archived.stored.certificate).is_revoked:
            await self.archive.save(archived)

    async def _find_soft_deleted_version(self, id: CertificateId) -> SecretVersionInfo | None:
        newest = await self._find_newest_version(id)
        if newest is None or newest.destroyed or not newest.deleted:
            return None
        # With the engine's `delete_version_after`, the time of the deletion may be in the future.
        return newest if (await self.deps.storage.get(self._build_path(id))).value is None else None

    async def _find_newest_version(self, id: CertificateId) -> SecretVersionInfo | None:
        with suppress(StorageDenied):  # permission to read the history is optional
            history = await self.deps.storage.list_versions(self._build_path(id))
            if history:
                return history[-1]
        return None

    def _build_path(self, id: CertificateId) -> str:
        return keys.build_certificate_path(self.deps.certificate_prefix, id)


def _is_version_of(archived: ArchivedCertificate, version: SecretVersionInfo) -> bool:
    """Compare the time too, because version numbers start again after a move or the restore of a backup."""
    return (archived.version, archived.written_at) == (version.version, version.created)
