"""Deletes and revokes certificates, and dismisses failed requests."""

from __future__ import annotations

import enum
from collections.abc import Container, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import partial
from itertools import dropwhile

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateExists,
    CertificateNotFound,
    Conflict,
    EditConflict,
    InvalidRequest,
    OperationInProgress,
    RevocationPending,
    StorageDenied,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.storage import keys
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.attempts import RUNNING, IssuanceAttemptLog
from acme_manager.server.services.audit.context import get_current_origin
from acme_manager.server.services.certificate_store.archive import (
    Deletion,
)
from acme_manager.server.services.certificate_store.archiver import CertificateArchiver
from acme_manager.server.services.certificate_store.predecessors import select_archived_versions
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    CertificateVersionStore,
    LoadedVersion,
    serials_in_use_by_acme_clients,
)
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.hosts.access.enrollment import HostTokenBinder
from acme_manager.server.services.hosts.takeover import TakeoverGuard
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.preflight.validation import check_token_may_modify
from acme_manager.server.services.revocation.pending import OpenRevocation, PendingRevocations
from acme_manager.server.services.revocation.requests import RevocationEffect
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job

_log = structlog.get_logger(__name__)

_RENEWAL_PERIOD_FRACTION = 0.4  # the last part of a certificate's lifetime
_RUNNING_JOB_TIMEOUT_SECONDS = 5.0  # wait for another job on a revoked certificate


class RemovalKind(enum.Enum):
    """How a certificate has left storage."""

    DELETED = enum.auto()  # or transferred
    REVOKED = enum.auto()  # and deleted
    MANUAL = enum.auto()  # not through this server


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DeletionService:
    """Deletes and revokes certificates and their earlier versions."""

    certificates: CertificateService
    deps: NodeDeps
    token_binder: HostTokenBinder
    store: CertificateStore
    open_orders: OpenOrders
    attempts: IssuanceAttemptLog
    takeover: TakeoverGuard
    revocations: RevocationService
    pending: PendingRevocations
    versions: CertificateVersionStore
    archiver: CertificateArchiver

    def would_revocation_be_pending(self, certificate: Certificate) -> bool:
        """Return True if a certificate's CA has just failed to respond, or its deletion already awaits the CA."""
        return self.pending.is_ca_down(certificate.actual_issuer) or self.pending.is_awaiting_deletion(certificate)

    async def revoke_replaced_versions(self, id: CertificateId, caller: Token | None = None) -> None:
        """Revoke the versions that a certificate has replaced, for its owner or (None) for an administrator.

        Raises CertificateNotFound, NameNotAllowed, OperationInProgress, StorageUnavailable, RevocationPending,
        RevocationFailed, and Conflict if a version stays valid because its issuer is missing.
        """
        await self.certificates.wait_until_current(id)
        id = self.certificates.get_for_change(id, caller).id
        revoke = self.revocations.revoke_replaced
        await self.deps.jobs.run_or_join(id.key, "revoke earlier", lambda _: revoke(id, RevocationReason.superseded))
        copies = await self.revocations.read_own_versions(id)
        missing_issuers = {copy.info.issuer for copy in copies if copy.info.unrevoked} - {*self.deps.issuers.names()}
        if missing_issuers:
            raise Conflict(
                f"earlier versions of {shorten_id(id.key)} are still valid, because their issuer "
                f"'{min(missing_issuers)}' is no longer configured. Add that issuer again "
                "(needs administrator rights). The server keeps retrying the revocation"
            )
        self.revocations.require_revoked([copy for copy in copies if copy.info.serial != copies[0].info.serial])

    async def revoke_other_serials(
        self, id: CertificateId, serials: AbstractSet[str], reason: RevocationReason | None
    ) -> bool:
        """As the leader, revoke the given serial numbers among a record's non-current certificates.

        Return True if any was revoked. Revocations that fail at the CA stay pending. Raises
        OperationInProgress, StorageUnavailable, StorageDenied.
        """

        async def revoke_and_republish(_job: Job[bool]) -> bool:
            if not await self.revocations.revoke_other_serials(id, serials, reason):
                return False
            # Rewriting the record drops the revoked serials from it, and informs every node.
            with suppress(CertificateNotFound):
                await self.certificates.modify_record(id, lambda stored: stored)
            return True

        return await self.deps.jobs.run_or_join(id.key, ("revoke", frozenset(serials)), revoke_and_republish)

    async def revokes_by_default(self, certificate: Certificate) -> bool:
        """Return True if a deletion revokes a certificate, unless a person or a setting declines.

        An earlier version that can still log in counts too, unless no CA can be asked to revoke the current version.
        Raises StorageUnavailable, StorageDenied.
        """
        issuers = self.deps.issuers
        issuer = certificate.actual_issuer
        if issuer not in issuers.names():  # imported, or its issuer was removed
            return False
        may_have_moved = bool(certificate.others) and any(map(issuers.is_private_ca, issuers.names()))
        if not (issuers.is_private_ca(issuer) or may_have_moved):
            return False
        stored, version = await self.store.read_version(certificate.id)
        if stored is None:
            return False
        current = self.versions.wrap_stored_version(version, stored)
        earlier = self.versions.list_other_valid_certificates(current, certificate.id)
        return issuers.is_private_client_certificate(stored) or bool(self.versions.select_client_versions(earlier))

    async def delete(
        self,
        id: CertificateId,
        *,
        revoke: bool,
        reason: RevocationReason | None = None,
        versions: Container[str] | None = None,
        caller: Token | None = None,
        wait: bool = True,
        actor: str = "",
        purpose: str = "",
    ) -> None:
        """Delete a certificate, for its owner or (None) for an administrator; with `revoke`, revoke it first.

        Without `wait`, return once the job has started: by then the certificate is deleted, unless it has to be
        revoked. `versions` is as for `CertificateService.update`. Raises CertificateNotFound (without `wait`, also if
        only deleted versions are left), NameNotAllowed, Outdated, and the errors of RevocationService.revoke_versions.

        `actor` and `purpose` name the caller in the list of deleted certificates.
        """
        deletion = Deletion(at=to_unix_milliseconds(self.deps.clock.now()), actor=actor, purpose=purpose)
        build_work = partial(
            self._build_deletion_work, id, caller, deletion, revoke=revoke, reason=reason, versions=versions, wait=wait
        )
        if wait:
            await self.certificates.validate_and_run(id, build_work)
        else:
            await self.certificates.validate_and_start(id, build_work)

    async def revoke_deleted(
        self, id: CertificateId, deletion_id: str, caller: Token | None, reason: RevocationReason | None
    ) -> Certificate:
        """Revoke and return one deleted certificate, also if another certificate has its ID.

        Raises CertificateNotFound, NameNotAllowed, OperationInProgress, and the errors of
        RevocationService.revoke_versions.
        """
        await self.certificates.wait_until_current(id)
        id = self.certificates.resolve_id(id)

        async def authorize_and_revoke(_job: Job[Certificate]) -> Certificate:
            deleted = await self.archiver.collect_deleted(id)
            archived = next((archived for archived in deleted if archived.has_deletion_id(deletion_id)), None)
            current = self.deps.state.certificates.get(id.key)
            if archived is None or (current is not None and archived.is_version_of(current)):
                raise CertificateNotFound(id.key)
            if caller is not None:
                check_token_may_modify(caller, archived.stored.certificate)
            all_versions = await self.revocations.read_all_versions(id)
            versions = select_archived_versions(archived, all_versions, is_id_taken=current is not None)
            last = self.versions.wrap_stored_version(archived.version, archived.stored)
            revocable = [version for version in versions if not self.deps.issuers.is_manual(version.info.issuer)]
            revocation = await self.revocations.revoke_versions(
                id, [last, *revocable], self.pending.build_request(reason)
            )
            await self.revocations.wait_until_facts_are_stored()
            await self.versions.destroy_versions(id, versions)
            if revocation is not None:
                await self.pending.close(revocation)
            serials = {version.info.serial for version in revocable}
            remaining = await self.revocations.read_all_versions(id)
            self.revocations.require_revoked(version for version in remaining if version.info.serial in serials)
            return archived.stored.certificate

        signature = ("revoke deleted", deletion_id, caller.id if caller else "", reason)
        return await self.deps.jobs.run_or_join(id.key, signature, authorize_and_revoke)

    async def revoke_version(
        self, version: LoadedVersion, reason: RevocationReason | None, *, key_compromised: bool
    ) -> bool:
        """Revoke exactly one version, found by its serial number. Return True if it was valid until now.

        If it is the current certificate, the next version in use takes its place; if there is none, the certificate is
        deleted. With `key_compromised`, it is kept and marked as revoked instead, so that its owner is notified. Raises
        the errors of PendingRevocations.ask_ca.
        """
        assert version.stored is not None, "what has a serial number can be read"
        id = version.stored.certificate.id
        request = self.pending.build_request(reason, RevocationEffect.WITHDRAW, key_compromised=key_compromised)

        async def revoke_and_withdraw(_job: Job[bool]) -> bool:
            revocation = await self.pending.open(version, request)
            was_valid = await self.pending.ask_ca(revocation)
            await self.withdraw_revoked_version(revocation)
            await self.pending.close(revocation, done=RevocationEffect.WITHDRAW)
            return was_valid

        # The job has a separate key, so it can run during an order.
        job_key = keys.UNREVOKED.build_path(self.deps.certificate_prefix, id, version.info.serial)
        await self.deps.jobs.wait_until_admitted(id.key)
        return await self.deps.jobs.start_or_join(
            job_key, (reason, key_compromised), revoke_and_withdraw
        ).wait_for_result()

    async def revoke_compromised_versions(self, certificate: Certificate) -> None:
        """Revoke a version and its valid predecessors, but keep the certificate. An order in progress continues.

        Raises RevocationPending once all revocations are stored, and the other errors of `revoke_version`.
        """
        versions = await self.revocations.read_own_versions(certificate.id)
        pending: RevocationPending | None = None
        # A successor may have been stored meanwhile.
        leaked = dropwhile(lambda version: version.info.serial != certificate.serial, versions)
        for version in {version.info.serial: version for version in leaked if version.stored}.values():
            if version.info.valid and not self.deps.issuers.is_manual(version.info.issuer):
                try:
                    await self.revoke_version(version, RevocationReason.keyCompromise, key_compromised=True)
                except RevocationPending as error:
                    pending = error
        if pending is not None:
            raise pending

    def _build_deletion_work(
        self,
        id: CertificateId,
        caller: Token | None,
        deletion: Deletion,
        *,
        revoke: bool,
        reason: RevocationReason | None,
        versions: Container[str] | None,
        wait: bool,
    ) -> CertificateJobSpec[None]:
        signature = ("delete", revoke, reason)
        try:
            current = self.certificates.get_for_change(id, caller)
        except CertificateNotFound:
            id = self.certificates.resolve_id(id)
            self._reject_deletion_during_first_order(id, caller)
            may_revoke_deleted = revoke and wait and versions is None
            if not may_revoke_deleted or self.store.exists(id) or self.deps.jobs.is_running(id.key):
                raise
            work = partial(self._revoke_deleted_certificate, id, caller, reason=reason)
            return CertificateJobSpec(id=id, signature=signature, run=work, quiet=True)
        if versions is not None and current.version not in versions:
            raise EditConflict(current.version)
        if caller is not None:
            self.takeover.check_deletion(
                caller, current, is_key_compromised=revoke and reason is RevocationReason.keyCompromise
            )
        if revoke:
            self.revocations.require_revocable(current)
        id = current.id
        return CertificateJobSpec(
            id=id,
            signature=signature,
            run=partial(self._revoke_and_delete, id, reason=reason)
            if revoke
            else partial(self._delete_without_revoking, id, deletion),
            quick=not revoke,
            supersedes=True,
        )

    def _reject_deletion_during_first_order(self, id: CertificateId, caller: Token | None) -> None:
        """Raise OperationInProgress if a certificate is about to exist. Callers take "not found" for "deleted"."""
        if self.store.exists(id) or not self.deps.jobs.is_running(id.key):
            return
        attempts = self.certificates.get_visible_attempts(id, caller.read_access if caller else ALL_CERTIFICATES)
        if attempts and attempts[0].get("outcome") == RUNNING:
            raise OperationInProgress(
                f"nothing was deleted, because the first order of {shorten_id(id.key)} is still in progress: delete "
                "the certificate once it has been issued"
            )

    async def find_removal_kind(self, id: CertificateId) -> RemovalKind:
        """Return how a certificate that is missing from storage was most likely removed.

        A deletion without revocation saves a copy, a revocation destroys the versions, and a transfer purges the
        secret. Raises StorageUnavailable.
        """
        try:
            versions = await self.revocations.read_all_versions(id)
        except StorageDenied:
            return RemovalKind.MANUAL
        versions = [version for version in versions if not version.is_predecessor]
        if not versions or any(version.has_copy and not version.info.unrevoked for version in versions):
            return RemovalKind.DELETED
        return RemovalKind.REVOKED if versions[0].info.destroyed else RemovalKind.MANUAL

    async def dismiss_failed_request(
        self, id: CertificateId, access: CertificateAccessFilter = ALL_CERTIFICATES
    ) -> None:
        """As the leader, dismiss a failed request to create or edit a certificate.

        Raises CertificateNotFound if the caller can see no such request, OperationInProgress, CertificateExists,
        NotLeader, and StorageUnavailable if the record of its order can't be removed.
        """
        id = self.certificates.resolve_id(id)
        if not self.certificates.get_visible_attempts(id, access):
            self.certificates.get_metadata(id, access)
        if self.deps.state.certificates.get(id.key) is not None:
            await self.certificates.dismiss_failed_edit(id)
            return
        if self.deps.jobs.is_running(id.key) and not self.deps.jobs.is_waiting_for_ca(id.key):
            raise OperationInProgress
        await self.deps.jobs.wait_until_open()
        # Not `run`: a new leader would resume the order before it accepts requests.
        await self.deps.jobs.start_or_join(
            id.key, "dismiss", partial(self._withdraw_order_and_attempts, id), supersedes=True
        ).wait_for_result()

    async def _delete_without_revoking(self, id: CertificateId, deletion: Deletion, _job: Job[None]) -> None:
        await self.open_orders.withdraw(id)
        await self.token_binder.prepare_for_replacement(id)
        async with self.deps.jobs.record_locks.hold(id.key):
            await self.revocations.save_copies_for_revocation(id, include_current=True)
            await self.archiver.archive_before_deletion(id, deletion)
            await self.store.delete(id)

    async def _revoke_and_delete(
        self,
        id: CertificateId,
        _job: Job[None],
        *,
        reason: RevocationReason | None,
        versions: Sequence[LoadedVersion] = (),
    ) -> None:
        """Revoke and delete a certificate, or only revoke the `versions` of a deleted certificate."""
        is_current = not versions
        if is_current:
            versions = await self._read_versions_to_revoke(id, reason)
        effect = RevocationEffect.DELETE if is_current else RevocationEffect.NONE
        revocation = await self.revocations.revoke_versions(id, versions, self.pending.build_request(reason, effect))
        await self._delete_revoked(id, versions, is_current=is_current)
        if revocation is not None:
            await self.pending.close(revocation, done=RevocationEffect.DELETE)

    async def finish_deletion(self, revocation: OpenRevocation) -> None:
        """Delete the certificate whose current version a retry has revoked. A later version is not deleted.

        Raises OperationInProgress, and the errors of storage.
        """
        reason = revocation.request.reason
        serial = revocation.version.info.serial
        id = await self._find_current_id(revocation)

        async def delete_if_current(_job: Job[None]) -> None:
            current, _ = await self.store.read_version(id)
            if current is not None and current.certificate.serial_number != serial:
                return
            if current is None and not self.store.exists(id):  # an earlier leader has done everything else
                return
            versions = await self._read_versions_to_revoke(id, reason)
            others = [version for version in versions if version.info.serial != serial and not version.info.unrevoked]
            await self.revocations.revoke_or_queue(others, reason)
            await self._delete_revoked(id, versions, is_current=True)

        await self.deps.jobs.run_or_join(id.key, ("delete", True, reason), delete_if_current, supersedes=True)

    async def _find_current_id(self, revocation: OpenRevocation) -> CertificateId:
        """Return the ID of a version's certificate, which may have been renamed since the request."""
        await self.certificates.wait_until_current(revocation.certificate.id)
        renamed = await self.deps.state.uid_index.get_all(revocation.certificate.ref.uid)
        return next(iter(renamed), revocation.certificate).id

    async def _read_versions_to_revoke(
        self, id: CertificateId, reason: RevocationReason | None
    ) -> Sequence[LoadedVersion]:
        versions = await self.revocations.read_own_versions(id)
        return [*versions, *await self.revocations.find_compromised_predecessors(id, versions, reason)]

    async def _delete_revoked(self, id: CertificateId, versions: Sequence[LoadedVersion], *, is_current: bool) -> None:
        await self.open_orders.withdraw(id)
        await self.token_binder.prepare_for_replacement(id)
        async with self.deps.jobs.record_locks.hold(id.key):
            if is_current and versions:
                await self.archiver.archive_after_revocation(versions[0], self._describe_current_deletion())
            await self.versions.destroy_versions(id, versions)
            # If the newest version was already destroyed, an earlier leader has revoked it.
            is_revoked = any(version.stored is not None or version.info.destroyed for version in versions[:1])
            await self.store.delete(id, revoked=is_revoked)
        self.attempts.record_deletion(id)

    def _describe_current_deletion(self) -> Deletion:
        origin = get_current_origin()
        return Deletion(at=to_unix_milliseconds(self.deps.clock.now()), actor=origin.actor, purpose=origin.purpose)

    async def withdraw_revoked_version(self, revocation: OpenRevocation) -> None:
        """Mark, replace or delete a version that an ACME client has revoked, if it is the current certificate."""
        version = revocation.version
        serial = version.info.serial
        key_compromised = revocation.request.key_compromised
        id = await self._find_current_id(revocation)
        with trio.move_on_after(_RUNNING_JOB_TIMEOUT_SECONDS), suppress(AcmeManagerError):
            await self.certificates.wait_for_order(id)  # it may be storing this version, or its successor
        successor = None if key_compromised else await self._find_successor_in_use(id, version.info)
        current = self.deps.state.certificates.get(id.key)
        if current is None or current.serial != serial:  # perhaps since a moment ago
            return
        if key_compromised or successor is not None:
            await self._replace_or_mark_revoked(id, serial, successor)
        else:
            with suppress(CertificateNotFound, OperationInProgress):  # a new version is being ordered
                await self.delete(id, revoke=False)

    async def _find_successor_in_use(self, id: CertificateId, revoked: CertificateVersion) -> StoredCertificate | None:
        """Return the newest version that an ACME client most likely still uses, to be shown as the current one.

        Many clients don't say which certificate they replace, but renew in the last third of its lifetime.
        """
        versions = await self.revocations.read_own_versions(id)
        in_use = serials_in_use_by_acme_clients(versions)
        renewed = {version.info.serial for version in versions if _was_due_for_renewal(version.info, revoked)}
        serials = in_use - renewed
        for version in versions:
            if version.info.serial in serials and not version.info.destroyed:
                return version.stored
        return None

    async def _replace_or_mark_revoked(
        self, id: CertificateId, serial: str, successor: StoredCertificate | None
    ) -> None:
        """Replace a revoked current certificate with `successor`, or mark it as revoked if there is no successor."""

        def apply_replacement(current: StoredCertificate) -> StoredCertificate | None:
            if current.certificate.serial != serial or current.certificate.revoked_at:
                return None
            now = to_unix_milliseconds(self.deps.clock.now())
            if successor is None:
                changed = replace(current.certificate, revoked_at=now)
            else:
                changed = changes.apply_metadata_edits(
                    successor.certificate, successor.certificate, current.certificate
                )
            return attrs.evolve(successor or current, certificate=replace(changed, updated_at=now))

        with suppress(CertificateNotFound):
            await self.certificates.modify_record(id, apply_replacement)

    async def _revoke_deleted_certificate(
        self, id: CertificateId, caller: Token | None, job: Job[None], *, reason: RevocationReason | None
    ) -> None:
        """Revoke the deleted certificates with an unused ID, without predecessors that the caller can't see.

        Raises CertificateNotFound if no version is valid.
        """
        access = caller.read_access if caller else ALL_CERTIFICATES
        versions = [
            version
            for version in await self.revocations.read_all_versions(id)
            if not version.is_predecessor or (version.stored and access.covers(version.stored.certificate))
        ]
        valid_versions = [version.stored for version in versions if version.info.valid and version.stored is not None]
        if not valid_versions:
            raise CertificateNotFound(id.key)
        if caller is not None:
            for stored in valid_versions:
                check_token_may_modify(caller, stored.certificate)
        await self._revoke_and_delete(id, job, reason=reason, versions=versions)

    async def _withdraw_order_and_attempts(self, id: CertificateId, _job: Job[None]) -> None:
        await self.deps.jobs.wait_until_admitted()  # the order's record is known then
        stored = None
        with suppress(InvalidRequest):  # the request may have failed because its ID can't be stored
            stored, _ = await self.store.read_version(id)
        if stored is not None:  # the previous leader completed the request
            self.store.publish(stored)
            raise CertificateExists(id.key)
        await self.open_orders.withdraw(id)
        self.attempts.delete_attempts(id)


def _was_due_for_renewal(old: CertificateVersion, new: CertificateVersion) -> bool:
    """Return True if `old` was about to be renewed when `new` was issued."""
    if old.not_before is None or old.not_after is None or new.not_before is None:
        return False
    return new.not_before > old.not_after - (old.not_after - old.not_before) * _RENEWAL_PERIOD_FRACTION
