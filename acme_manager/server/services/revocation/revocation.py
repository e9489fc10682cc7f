"""Selects the versions that a request revokes, and keeps them revocable. pending.py carries out each revocation."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    InvalidRequest,
    IssuanceFailed,
    IssuerUnavailable,
    RevocationFailed,
    RevocationPending,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
)
from acme_manager.domain.certificates.identity import has_derived_uid, is_replacement
from acme_manager.domain.certificates.issued import NO_STORAGE_VERSION, IssuedCertificate, attach_previous_certificates
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.issuance.manual import MANUAL_REVOCATION_MESSAGE
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.certificate_store.archive import (
    CertificateArchive,
    compute_deletion_id,
)
from acme_manager.server.services.certificate_store.predecessors import PathHistory
from acme_manager.server.services.certificate_store.revocation_facts import RevocationNotStored
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    CertificateVersionStore,
    LoadedVersion,
    RevokedSerials,
    serials_in_use_by_acme_clients,
    with_certificate_details,
)
from acme_manager.server.services.revocation.pending import OpenRevocation, PendingRevocations
from acme_manager.server.services.revocation.requests import RevocationEffect, RevocationRequest
from acme_manager.server.services.revocation.revoker import Revoker
from acme_manager.server.services.revocation.unrevoked import (
    UnrevokedCertificates,
    select_from_former_ids,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind, FollowUps

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RevocationService:
    """Revokes all valid versions of a certificate, whichever CA issued them.

    Versions are destroyed only once each is revoked or has a record in `pending`, and storage has the resulting
    facts. RevocationNotStored is raised only after the CAs were asked to revoke all versions.
    """

    deps: NodeDeps
    revoker: Revoker
    pending: PendingRevocations
    versions: CertificateVersionStore
    unrevoked: UnrevokedCertificates
    archive: CertificateArchive
    revoked: RevokedSerials
    audit: CertificateAudit

    async def run_once(self) -> Mapping[str, int]:
        """Remove expired entries and retry pending revocations. Raises the errors of PendingRevocations."""
        self.audit.recover_confirmed_revocations()
        self.revoked.remove_expired_entries()
        self.audit.report_unconfirmed_revocations()
        return await self.pending.run_once()

    async def load(self) -> None:
        """As a new leader, take over the open revocations. Raises StorageUnavailable, StorageDenied."""
        await self.pending.load()

    async def read_all_versions(self, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return all versions, newest first, followed by the record's other certificates that are still valid.

        The versions of deleted certificates that had the ID are included, and marked with `is_predecessor`. Raises
        StorageUnavailable, StorageDenied.
        """
        valid_copies = await self.unrevoked.list_valid_copies(id)
        stored_versions = await self.versions.read_all_versions(id)
        others = self.versions.list_other_valid_certificates(stored_versions[0], id) if stored_versions else ()
        copies = {copy.info.serial: copy for copy in _clear_foreign_numbers(valid_copies, stored_versions, others)}
        destroyed_numbers = {version.info.version for version in stored_versions if version.info.destroyed}
        existing = {
            other.info.serial: other for other in others if other.info.version not in destroyed_numbers
        } | copies
        by_number = {version.info.version: version for version in existing.values()}
        versions = [_fill_in_from_copy(version, by_number.get(version.info.version)) for version in stored_versions]
        listed_serials = {version.info.serial for version in versions}
        unlisted = [version for serial, version in existing.items() if serial not in listed_serials]
        versions += sorted(unlisted, key=lambda version: (version.info.version, version.info.created), reverse=True)
        versions = [_add_copy_status(version, copies.get(version.info.serial)) for version in versions]
        history = PathHistory(id=id, in_storage=stored_versions, copies=copies, versions=versions)
        return await history.mark_predecessors(self.deps.state.certificates.get(id.key), self.archive)

    async def read_own_versions(self, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return the accessible versions of the last certificate that had an ID. Raises StorageUnavailable."""
        return [version for version in await self._read_accessible_versions(id) if not version.is_predecessor]

    async def find_by_serial(self, serial: str, candidate_ids: Iterable[CertificateId]) -> Sequence[LoadedVersion]:
        """As the leader, find a serial number among the versions of these certificates, or else among all copies.

        Two CAs may have assigned the same serial number. Raises StorageUnavailable, StorageDenied.
        """
        for id in candidate_ids:
            matches = [version for version in await self._read_accessible_versions(id) if version.info.serial == serial]
            if matches:
                return matches[:1]
        return await self.unrevoked.find_by_serial(serial)

    async def wait_until_facts_are_stored(self) -> None:
        """Wait until storage has the facts of all revocations so far. Raises OutcomeUnknown."""
        await self.revoked.wait_until_stored()

    async def revoke_unstored(self, stored: StoredCertificate) -> None:
        """Request the revocation of a certificate that was never stored. Raises StorageUnavailable."""
        now = self.deps.clock.now()
        never_stored = CertificateVersion(version=0, created=now, destroyed=True)
        version = LoadedVersion(info=with_certificate_details(never_stored, stored, now), stored=stored)
        revocation = await self.pending.open(version, self.pending.build_request(None))
        with suppress(RevocationPending, IssuanceFailed, StorageUnavailable):  # the record has the outcome
            await self.pending.ask_ca(revocation)
            await self.pending.close(revocation)

    async def revoke_replaced(
        self,
        id: CertificateId,
        reason: RevocationReason | None,
        *,
        max_version: int | None = None,
        spare_clients: bool = False,
        leaked_serial: str = "",
    ) -> AbstractSet[str]:
        """Revoke and destroy all superseded versions of a certificate, or only those up to `max_version`.

        With `spare_clients`, skip the certificates that ACME clients may still use, and return their serial numbers.
        `leaked_serial` is never skipped, since its key is compromised. Raises StorageUnavailable, NotLeader, NoQuorum.
        """
        versions = await self.read_own_versions(id)
        current_serial = versions[0].info.serial if versions else ""
        old_serials = {
            version.info.serial for version in versions if max_version is None or version.info.version <= max_version
        } - {current_serial}
        skipped_serials = (
            old_serials & serials_in_use_by_acme_clients(versions) - {leaked_serial}
            if spare_clients
            else frozenset[str]()
        )
        to_revoke = [version for version in versions if version.info.serial in old_serials - skipped_serials]
        to_revoke += await self.find_compromised_predecessors(id, to_revoke, reason)
        await self.revoke_or_queue(to_revoke, reason)
        await self.versions.destroy_versions(id, to_revoke)
        return skipped_serials

    async def revoke_other_serials(
        self, id: CertificateId, serials: AbstractSet[str], reason: RevocationReason | None
    ) -> bool:
        """Revoke the given serial numbers, except the current certificate. Return True if any is no longer valid.

        Raises StorageUnavailable, NotLeader, NoQuorum.
        """
        versions = await self.read_own_versions(id)
        current_serial = versions[0].info.serial if versions else ""
        selected = [version for version in versions if version.info.serial in serials - {current_serial}]
        await self.revoke_or_queue([version for version in selected if not version.info.unrevoked], reason)
        await self.versions.destroy_versions(id, selected)
        still_valid = {version.info.serial for version in await self.read_own_versions(id) if version.info.valid}
        return not serials <= still_valid

    async def find_compromised_predecessors(
        self, id: CertificateId, revoked: Sequence[LoadedVersion], reason: RevocationReason | None
    ) -> Sequence[LoadedVersion]:
        """Return the versions of deleted certificates that a key compromise of the `revoked` versions includes.

        Such a version has the same key, or the hosts of its replacement may still have its key.
        """
        if reason != RevocationReason.keyCompromise:
            return ()
        compromised = [version.stored for version in revoked if version.stored and version.info.serial]
        public_keys = {extract_leaf_public_key(stored.cert) for stored in compromised}
        included = []
        for version in await self._read_accessible_versions(id):
            if version.is_predecessor and version.info.valid and version.stored is not None:
                deleted = version.stored.certificate
                is_replaced = any(is_replacement(stored.certificate, deleted) for stored in compromised)
                has_same_key = extract_leaf_public_key(version.stored.cert) in public_keys
                if (is_replaced or has_same_key) and not await self.unrevoked.has_current_record(version):
                    included.append(version)
        return included

    async def revoke_versions(
        self, id: CertificateId, versions: Sequence[LoadedVersion], request: RevocationRequest
    ) -> OpenRevocation | None:
        """Revoke the first version with `request`, and the others without its effect. The caller then destroys them.

        Return the first version's record, which the caller closes after the effect. Raises InvalidRequest if no CA can
        be asked, and the errors of PendingRevocations.ask_ca for the first version.
        """
        if not versions:
            return None
        current, *others = versions
        others = [version for version in others if version.info.serial != current.info.serial]
        if current.stored is None and current.info.error:
            raise StorageUnavailable(
                f"the storage record of certificate '{id.key}' {current.info.error}. Restore the record from an "
                "earlier version or a backup, then retry"
            )
        if current.stored is None or not current.info.serial:
            await self.revoke_or_queue(others, request.reason)
            return None
        self.require_revocable(current.stored.certificate)
        # If storage fails in between, no retry may end the first version alone. A deletion includes the others.
        if request.effect is RevocationEffect.DELETE:
            first = await self.pending.open(current, request)
            revocations = await self._open_all(others, request.reason)
        else:
            revocations = await self._open_all(others, request.reason)
            first = await self.pending.open(current, request)
        try:
            await self.pending.ask_ca(first)
        except (RevocationPending, IssuanceFailed, RevocationNotStored) as error:
            outages = _find_outage(current.info.issuer, error)
            with suppress(RevocationNotStored):
                await self._ask_for_all(revocations, outages)  # noqa: ASYNC120 a cancellation keeps the records too
            raise
        await self._ask_for_all(revocations, {})
        return first

    def require_revocable(self, version: Certificate) -> None:
        """Raise InvalidRequest if a version is imported, or if its issuer is no longer configured."""
        if self.deps.issuers.is_manual(version.actual_issuer):
            raise InvalidRequest(MANUAL_REVOCATION_MESSAGE, "revoke")
        self.deps.issuers.get(version.actual_issuer)

    def require_revoked(self, versions: Iterable[LoadedVersion]) -> None:
        """Raise RevocationPending or RevocationFailed if a requested revocation of these versions has not succeeded."""
        unrevoked = [version for version in versions if version.info.valid and version.info.unrevoked]
        for version in unrevoked:
            if version.stored and not self.pending.is_open(version.stored.certificate.id, version.info.serial):
                raise RevocationFailed(
                    f"the CA has refused to revoke the version {version.info.serial}: {version.info.unrevoked}"
                )
        if unrevoked:
            raise RevocationPending(IssuerUnavailable(unrevoked[0].info.unrevoked))

    async def save_copies_for_revocation(self, id: CertificateId, *, include_current: bool) -> None:
        """Save copies of a certificate's valid versions, so that they can still be revoked after their removal.

        Raises StorageUnavailable, StorageDenied.
        """
        versions = await self.read_own_versions(id)
        for version in versions:
            if include_current or version.info.serial != versions[0].info.serial:
                await self._save_copy_if_needed(version)

    async def move_copies(
        self, versions: Iterable[LoadedVersion], target: Certificate, serials_in_record: Container[str]
    ) -> None:
        """Move the data needed to revoke these versions to the record `target`, which lists `serials_in_record`.

        Raises StorageUnavailable, StorageDenied.
        """
        for version in versions:
            if version.stored is None or version.info.unrevoked or not version.info.valid:
                continue
            if version.info.serial not in serials_in_record:
                await self.unrevoked.save_copy(_relocate(version, target.id, target.uid), overwrite=True)
            if version.has_copy and version.stored.certificate.key != target.key:
                await self.unrevoked.remove_copy(version.stored.certificate.id, version.info.serial)

    async def copy_predecessors(
        self, old_id: CertificateId, own_versions: Sequence[LoadedVersion], renamed: Certificate
    ) -> None:
        """Keep the deleted certificates that a key compromise includes revocable under a certificate's new ID."""
        from_former_ids = select_from_former_ids(await self.unrevoked.list_valid_copies(old_id))
        serials_from_former_ids = {copy.info.serial for copy in from_former_ids}
        for version in await self.find_compromised_predecessors(old_id, own_versions, RevocationReason.keyCompromise):
            if version.stored is not None and not version.info.unrevoked:
                deleted = version.stored.certificate
                uid = compute_deletion_id(deleted) if has_derived_uid(deleted) else deleted.uid
                copy = _relocate(version, renamed.id, uid)
                await self.unrevoked.save_copy(copy)
                if version.info.serial in serials_from_former_ids:
                    await self.unrevoked.remove_copy(old_id, version.info.serial)

    async def attach_other_certificates(
        self, new_record: StoredCertificate, newest_version: int, newest_record: StoredCertificate | None = None
    ) -> StoredCertificate:
        """Return the record that is about to be written, with the list of all other certificates that are still valid.

        `newest_record` is the content of `newest_version`, if the caller has read it. A record of an earlier release
        has no such list: then all its versions are read, once. Raises StorageUnavailable.
        """
        id = new_record.certificate.id
        try:
            current = (
                self.versions.wrap_stored_version(newest_version, newest_record)
                if newest_record
                else await self.versions.read_version(id, newest_version)
            )
            earlier = [*self.versions.list_other_valid_certificates(current, id)]
            if earlier:  # usually they have all expired by now
                destroyed_numbers = await self.versions.list_destroyed_versions(id)
                earlier = [version for version in earlier if version.info.version not in destroyed_numbers]
            if current.stored is not None and not current.stored.issued and newest_version > 1:
                earlier = [version for version in await self.read_own_versions(id) if not version.has_copy]
            if current.stored is None and new_record.issued:  # moved to a deleted certificate's path
                arriving = self.versions.wrap_stored_version(NO_STORAGE_VERSION, new_record)
                brought = self.versions.list_other_valid_certificates(arriving, id)
                earlier = [version for version in brought if version.info.version == NO_STORAGE_VERSION]
            valid_by_serial = {version.info.serial: version for version in (*earlier, current) if version.info.valid}
            valid_by_serial.pop(new_record.certificate.serial_number, None)
            version_by_issued = {
                IssuedCertificate.from_stored_certificate(version.stored, version.info.version): version
                for version in valid_by_serial.values()
                if version.stored
            }
            written, overflow = attach_previous_certificates(new_record, version_by_issued)
            for issued in overflow:
                await self._save_copy_if_needed(version_by_issued[issued])
        except StorageDenied as error:  # storing the new record matters more
            _log.error(
                "storage denied access to the certificate's earlier versions (from before its renewals), so the "
                "server may be unable to revoke them later; correct the Vault policy",
                key=id.key,
                error=error,
            )
            return new_record
        return written

    async def _save_copy_if_needed(self, version: LoadedVersion) -> None:
        if version.info.valid and not version.has_copy:
            await self.unrevoked.save_copy(version)

    async def _read_accessible_versions(self, id: CertificateId) -> Sequence[LoadedVersion]:
        try:
            return await self.read_all_versions(id)
        except StorageDenied as error:
            _log.error(
                "storage denied access to the certificate's earlier versions, so only the current version can be "
                "revoked; correct the Vault policy",
                key=id.key,
                error=error,
            )
            return await self.versions.read_newest(id)

    async def revoke_or_queue(self, versions: Sequence[LoadedVersion], reason: RevocationReason | None) -> None:
        """Request the revocation of these versions. If a CA fails, the version's record says why."""
        await self._ask_for_all(await self._open_all(versions, reason), {})

    async def _open_all(
        self, versions: Sequence[LoadedVersion], reason: RevocationReason | None
    ) -> Sequence[OpenRevocation]:
        """Store all requests before any CA is asked, so that the next leader can finish them."""
        request = self.pending.build_request(reason)
        revocations = []
        # Changing labels adds a version with the same serial number.
        by_serial = {version.info.serial: version for version in versions if version.info.revoked}
        by_serial |= {version.info.serial: version for version in versions if version.info.valid}
        for version in by_serial.values():
            assert version.stored is not None, "a valid or revoked version is readable"
            if not version.info.valid:  # an earlier attempt may have revoked the version without storing the facts
                revocations.append(OpenRevocation(version=version, request=request))
            elif self.deps.issuers.is_manual(version.info.issuer):  # no retry could succeed
                await self._save_copy_if_needed(version)
                await report_unrevoked_import(self.deps.follow_ups, version.stored.certificate)
            else:
                revocations.append(await self.pending.open(version, request))
        return revocations

    async def _ask_for_all(self, revocations: Sequence[OpenRevocation], outages: dict[str, AcmeManagerError]) -> None:
        """Ask the CAs, except those of the issuers in `outages`. Raises RevocationNotStored only at the end."""
        storage_error = None
        for revocation in revocations:
            try:
                await self._ask_or_postpone(revocation, outages)
            except RevocationNotStored as error:
                storage_error = error
        if storage_error is not None:
            raise storage_error

    async def _ask_or_postpone(self, revocation: OpenRevocation, outages: dict[str, AcmeManagerError]) -> None:
        stored = revocation.version.stored
        assert stored is not None, "see _open_all"
        leaked = revocation.request.is_key_leaked
        issuer = revocation.version.info.issuer
        if not revocation.version.info.valid:
            await self.revoker.store_key_status(stored, leaked=leaked)
            await self.revoker.store_revoked_serial(stored)
            return
        if issuer in outages:
            await self.pending.postpone(revocation, outages[issuer])
        else:
            try:
                await self.pending.ask_ca(revocation)
            except (RevocationPending, IssuanceFailed) as error:
                outages |= _find_outage(issuer, error)
            else:
                await self.pending.close(revocation)
                return
        await self.revoker.store_key_status(stored, leaked=leaked)
        await self.archive.discard(stored.certificate)


async def report_unrevoked_import(follow_ups: FollowUps, version: Certificate) -> None:
    """Raise the alert that a person must revoke an imported version."""
    _log.error(
        "an imported version of the certificate is still valid; revoke that version at the CA that issued it",
        key=version.key,
        serial=version.serial,
        alerted_as="manual_revocation",
    )
    validity = get_validity_period(version)
    reason = f"The server can't revoke the imported version with the serial number {version.serial}"
    await follow_ups.record(
        FollowUpKind.MANUAL_REVOCATION, version, reason, expires_at=validity.end if validity else None
    )


def _find_outage(issuer: str, error: AcmeManagerError) -> dict[str, AcmeManagerError]:
    """Return the issuer with the cause of an error, if its CA is down. Further requests would only wait as long."""
    if isinstance(error, RevocationPending) and isinstance(error.cause, IssuerUnavailable):
        return {issuer: error.cause}
    return {}


def _relocate(version: LoadedVersion, new_id: CertificateId, uid: str) -> LoadedVersion:
    """Return a readable version with another ID and UID. A version number only applies to its own storage path."""
    assert version.stored is not None
    moved = replace(version.stored.certificate, owner=new_id.owner, name=new_id.name, uid=uid)
    if not new_id.name:  # an earlier version may have another domain, which would give another ID
        moved = replace(moved, issuer=new_id.issuer, domain=new_id.domain, issued_by=moved.actual_issuer)
    relocated = attrs.evolve(version, stored=attrs.evolve(version.stored, certificate=moved))
    return relocated if version.stored.certificate.key == new_id.key else _clear_number(relocated)


def _clear_number(version: LoadedVersion) -> LoadedVersion:
    return attrs.evolve(version, info=replace(version.info, version=NO_STORAGE_VERSION))


def _clear_foreign_numbers(
    copies: Sequence[LoadedVersion], in_storage: Sequence[LoadedVersion], in_record: Sequence[LoadedVersion]
) -> Sequence[LoadedVersion]:
    """Return the copies, without the version numbers that don't refer to the history `in_storage`.

    Earlier releases kept the number when they moved a copy to another path, and a purge restarts a path's numbering.
    """
    if not in_storage:
        return copies
    moved_serials = {version.info.serial for version in in_record if version.info.version == NO_STORAGE_VERSION}
    least_reliable_first = (*sorted(copies, key=lambda copy: copy.info.created), *in_record, *in_storage)
    serial_by_number = {
        version.info.version: version.info.serial for version in least_reliable_first if version.info.serial
    }
    checked = []
    for copy in copies:
        is_foreign = (
            copy.info.serial in moved_serials
            or copy.info.version > in_storage[0].info.version
            or copy.info.serial != serial_by_number[copy.info.version]
        )
        checked.append(_clear_number(copy) if is_foreign else copy)
    return checked


def _add_copy_status(version: LoadedVersion, copy: LoadedVersion | None) -> LoadedVersion:
    """Return the version with what its copy says about its revocation."""
    unrevoked = copy.info.unrevoked if copy is not None and version.info.valid else ""
    return attrs.evolve(version, has_copy=copy is not None, info=replace(version.info, unrevoked=unrevoked))


def _fill_in_from_copy(version: LoadedVersion, copy: LoadedVersion | None) -> LoadedVersion:
    """Return the version; if it is unreadable, with the content of its copy."""
    info = version.info
    if copy is None or info.serial:
        return version
    merged_info = replace(copy.info, created=info.created, deleted=info.deleted, destroyed=info.destroyed)
    return attrs.evolve(copy, info=merged_info)
