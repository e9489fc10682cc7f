"""Restores deleted certificates, under their former ID or under a new name."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    CertificateExists,
    CertificateNotFound,
    Conflict,
    InputRejected,
    InvalidRequest,
    MissingScope,
    Unavailable,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.domain.versions.model import CONFIRMABLE_FLAWS, Candidate
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.certificate_store.archive import (
    ArchivedCertificate,
    CertificateArchive,
    can_reissue_after_revocation,
)
from acme_manager.server.services.certificate_store.archiver import CertificateArchiver
from acme_manager.server.services.certificate_store.predecessors import select_archived_versions
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.pending_moves import PendingMove, PendingMoves
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.orders import changes
from acme_manager.server.services.preflight.validation import (
    check_certificate_name,
    check_new_certificate_id,
    check_token_may_modify,
)
from acme_manager.server.services.revocation.pending import PendingRevocations
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import Job


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RestorationService:
    """Restores deleted certificates on the leader. Only a revoked client certificate gets a new version."""

    deps: NodeDeps
    certificates: CertificateService
    store: CertificateStore
    archiver: CertificateArchiver
    removal: DeletionService
    revocations: RevocationService
    pending_revocations: PendingRevocations
    restore_reviews: RestoreReviews
    version_checker: VersionChecker
    pending_moves: PendingMoves
    authorization: CertificateAuthorizer
    attempts: IssuanceAttemptLog
    archive: CertificateArchive
    unrevoked: UnrevokedCertificates
    versions: CertificateVersionStore

    async def restore(
        self, id: CertificateId, caller: Token, *, deletion_id: str = "", new_name: str = "", labels: str = ""
    ) -> StoredCertificate:
        """Restore the deleted certificate with `deletion_id`, or else the last one that had the ID.

        `labels` replace the certificate's labels, unless they are empty.

        The certificate leaves the archive last. The leader completes an interrupted restore.

        Raises CertificateExists if the ID or the new name is taken, CertificateNotFound, InputRejected if the
        certificate was revoked and can't get a new version, InvalidRequest, NameNotAllowed, NameOnHold,
        OperationInProgress, Unavailable. A new version also raises MissingScope, and the errors of an order.
        """
        await self.certificates.wait_until_request_can_be_validated(id)
        id = self.certificates.resolve_id(id)
        signature = ("restore", id.key, caller.id, deletion_id, new_name, labels)
        work = partial(self._authorize_and_restore, id, caller, deletion_id, new_name, labels)

        if new_name in {"", id.name}:
            return await self.deps.jobs.run_or_join(id.key, signature, work)
        new_id = CertificateId(id.owner, name=new_name)
        check_certificate_name(new_name)
        check_new_certificate_id(new_id)
        await self.certificates.wait_until_request_can_be_validated(new_id)

        async def restore_under_new_name(new_id_job: Job[StoredCertificate]) -> StoredCertificate:
            return await self.deps.jobs.run_or_join(id.key, signature, lambda _: work(new_id_job))

        # A second job keeps other orders away from the new ID.
        return await self.deps.jobs.run_or_join(new_id.key, signature, restore_under_new_name)

    async def find_selected(self, id: CertificateId, caller: Token, *, deletion_id: str, new_name: str) -> Certificate:
        """Return the deleted certificate that `restore` would select. Raises CertificateNotFound, CertificateExists."""
        await self.certificates.wait_until_current(id)
        archived = await self._select(self.certificates.resolve_id(id), caller, deletion_id, new_name)
        return archived.stored.certificate

    async def _authorize_and_restore(
        self,
        id: CertificateId,
        caller: Token,
        deletion_id: str,
        new_name: str,
        labels: str,
        job: Job[StoredCertificate],
    ) -> StoredCertificate:
        archived = await self._select(id, caller, deletion_id, new_name)
        original = archived.stored.certificate
        is_at_former_path = await self.archiver.is_at_former_path(archived)
        # The UID that an ID implies belongs to the ID's last holder.
        uid = archived.deletion_id if archived.may_share_uid and not is_at_former_path else original.uid
        restored = replace(original, name=new_name or original.name, uid=uid, labels=labels or original.labels)
        is_renamed = restored.key != original.key
        check_token_may_modify(caller, original)
        is_revoked = self.deps.state.serials.look_up(original).is_revoked
        if not is_revoked:
            if await self.pending_revocations.read_record(original.id, original.serial_number) is not None:
                raise Conflict("the certificate can't be restored, because its revocation is pending")
            self._check_version(archived.stored)
        elif not can_reissue_after_revocation(archived.stored, self.deps.issuers):
            raise InputRejected("the certificate was revoked, so it can't be restored: request a new certificate")
        self.restore_reviews.reject_held_names(None, original, original)
        if is_renamed:
            self._check_new_name(caller, original, restored)

        stored, newest_version = await self.store.read_version(restored.id)
        if stored is not None and stored.cert != archived.stored.cert:
            raise CertificateExists(
                restored.key,
                advice=f"another certificate has the ID {shorten_id(restored.key)}. Restore the deleted certificate "
                "under a new name",
            )
        if is_revoked:
            return await self._issue_new_version(archived, restored, caller, job)
        if stored is None:
            async with sending_approval_requests():
                self.authorization.authorize_certificate(caller, restored, request_approval=True)
        move = PendingMove(source=original.key, target=restored.key, deletion_id=archived.deletion_id)
        with self.authorization.reserve_quota(restored) if stored is None else nullcontext():
            async with self.pending_moves.record(move):
                if stored is None:
                    if is_at_former_path and not is_renamed and restored.labels == original.labels:
                        stored = await self.store.undelete(id, archived.version)
                    else:
                        stored = await self._write_new_version(archived, restored, newest_version)
                self.store.publish(stored)
                await self._remove_from_archive(archived, stored.certificate)
        return stored

    async def _issue_new_version(
        self, archived: ArchivedCertificate, restored: Certificate, caller: Token, job: Job[StoredCertificate]
    ) -> StoredCertificate:
        """Order a revoked certificate again, with its settings and its UID. The rules of a new request apply."""
        if not Scope.CREATE.is_granted_by(caller.scope):
            raise MissingScope(Scope.CREATE)
        if self.store.exists(restored.id):  # its deletion is unfinished
            raise CertificateExists(restored.key)
        if await self._has_successor(restored):
            await self.archive.discard(archived.stored.certificate)
            raise CertificateNotFound(restored.key, advice="the certificate was already restored under another ID")
        requested = changes.build_reissue_request(restored)
        self.certificates.validate_csr_key(requested.csr, requested.key)
        async with sending_approval_requests():
            self.authorization.authorize_certificate(caller, requested, request_approval=True)
        stored = await self.certificates.build_order_work(caller, requested).run(job)
        await self._remove_from_archive(archived, stored.certificate)
        return stored

    async def _has_successor(self, restored: Certificate) -> bool:
        """Return True if an interrupted restore has issued the new version. Two certificates must not share a UID."""
        return bool(await self.deps.state.uid_index.get_all(restored.uid))

    async def finish_interrupted(self, move: PendingMove) -> None:
        """Complete a restore that has left the restored certificate in the archive."""
        source_id = CertificateId.from_key(move.source)
        async with self.deps.jobs.record_locks.hold(move.target):
            stored, _ = await self.store.read_version(CertificateId.from_key(move.target))
            if stored is None:
                return
            self.store.publish(stored)
        for archived in await self.archive.find(source_id):
            is_restored = archived.is_version_of(replace(stored.certificate, name=source_id.name))
            if is_restored and archived.deletion_id == move.deletion_id:
                await self._remove_from_archive(archived, stored.certificate)

    async def _remove_from_archive(self, archived: ArchivedCertificate, restored: Certificate) -> None:
        original = archived.stored.certificate
        if restored.ref != original.ref:
            await self._move_versions(archived, restored)
        if restored.key == original.key:
            with suppress(Unavailable, InvalidRequest):  # the copy expires with the certificate
                await self.unrevoked.remove_copy(restored.id, original.serial_number)
        await self.archive.discard(original)

    async def _select(self, id: CertificateId, caller: Token, deletion_id: str, new_name: str) -> ArchivedCertificate:
        """Return the deleted certificate that the caller means. Raises CertificateNotFound, CertificateExists."""
        for archived in await self.archiver.collect_deleted(id):
            is_selected = not deletion_id or archived.has_deletion_id(deletion_id)
            if is_selected and caller.read_access.covers(archived.stored.certificate):
                return archived
        existing = self.deps.state.certificates.get(id.key)
        if existing is not None and caller.read_access.covers(existing) and not (deletion_id or new_name):
            raise CertificateExists(id.key)
        raise CertificateNotFound(
            id.key, advice="no such deleted certificate can be restored. See the list of deleted certificates"
        )

    def _check_version(self, stored: StoredCertificate) -> None:
        """Raise InputRejected for a flaw that nobody can confirm. The caller has chosen this exact version."""
        candidate = Candidate(names=(), chain=f"{stored.cert}\n{stored.ca_issuer}")
        blocking = self.version_checker.check(None, candidate, CONFIRMABLE_FLAWS).blocking
        if blocking:
            raise InputRejected(f"the certificate can't be restored, because {blocking[0].reason}")

    def _check_new_name(self, caller: Token, original: Certificate, restored: Certificate) -> None:
        """Raise InvalidRequest unless a deleted certificate can get another name."""
        reason = ""
        if not original.permits(CertificateAction.RESTORE_UNDER_NEW_NAME):
            reason = "its ACME client would not renew the certificate under another name"
        elif is_server_certificate(original) or is_server_certificate(restored):
            reason = "the names of the server's own certificates are fixed"
        elif self.deps.state.is_key_disclosed(original):
            reason = "its private key was exposed"
        elif not caller.write_access.covers(restored):
            reason = "the token has no access to a certificate with that name"
        if reason:
            raise InvalidRequest(
                f"{shorten_id(original.key)} can't be restored under a new name, because {reason}: restore the "
                "certificate under its former ID",
                "new_name",
            )
        if not self.store.exists(restored.id):
            self.certificates.reject_confusable_name(caller, restored)

    async def _write_new_version(
        self, archived: ArchivedCertificate, restored: Certificate, newest_version: int
    ) -> StoredCertificate:
        """Store a certificate from the archive. Its earlier versions stay revocable through their copies."""
        certificate = replace(restored, updated_at=to_unix_milliseconds(self.deps.clock.now()), others="")
        stored = attrs.evolve(archived.stored, certificate=certificate, issued="")
        self.attempts.delete_attempts(restored.id)  # of another certificate
        return await self.store.write(stored, expected=newest_version)

    async def _move_versions(self, archived: ArchivedCertificate, restored: Certificate) -> None:
        """Leave nothing under the former ID or UID that could restore or revoke the certificate."""
        original = archived.stored.certificate
        versions = await self.revocations.read_all_versions(original.id)
        is_id_taken = self.store.exists(original.id)
        own_versions = select_archived_versions(archived, versions, is_id_taken=is_id_taken)
        await self.revocations.move_copies(own_versions, restored, [original.serial_number])
        if restored.key == original.key:
            return
        is_at_former_path = await self.archiver.is_at_former_path(archived)
        if is_at_former_path and not any(version.has_foreign_fields for version in versions):
            await self.store.purge(original.id)
        else:
            await self.versions.destroy_versions(original.id, own_versions)
