"""Deletes, restores and revokes certificates, and dismisses failed requests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Container
from collections.abc import Set as AbstractSet
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.access import EVERYTHING, Access
from acme_manager.domain.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.request import Reason
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import (
    AcmeManagerError,
    CertificateExists,
    CertificateNotFound,
    IssuerUnavailable,
    OperationInProgress,
    Outdated,
    Rejected,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.ports.issuance import Step
from acme_manager.services.activity.attempts import DELETED
from acme_manager.services.certificate_store.versions import CertificateVersion, ReadVersion, may_be_in_use
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.orders import changes
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.preflight.validation import check_reach
from acme_manager.services.revocation.revocation import NOT_REVOKED, Revocations, has_refused
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.jobs import Job, Work
from acme_manager.storage import keys
from acme_manager.storage.records import Records

_log = structlog.get_logger(__name__)

_REVOCATION = "revocation and deletion"
_LAST_PART = 0.4  # the last part of a certificate's lifetime
_PAUSE = 60.0
_MOMENT = 5.0  # wait for another job on a revoked certificate
_DAY = 86_400_000  # one day


class Deletion(msgspec.Struct, frozen=True, kw_only=True):
    """A pending deletion with revocation, of the certificate with this serial number and of no later version.

    It is stored before the CA is contacted, so that the next leader can finish it. Otherwise a revoked certificate
    could still be served as valid.
    """

    certificate: str  # CertificateId.key
    serial: str
    reason: Reason | None = None
    at: int  # when it began, in Unix milliseconds

    @property
    def id(self) -> CertificateId:
        """The identity of the certificate."""
        return CertificateId.from_key(self.certificate)


class Revocation(Deletion, frozen=True, kw_only=True):
    """A pending revocation of one serial number, stored for the same reason. See `DeletionService.revoke_version`."""

    key_known: bool  # whether the private key may be compromised


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Removal:
    """Deletes, restores and revokes certificates and their earlier versions."""

    certificates: Certificates
    base: Base
    issuing: Issuing

    @property
    def deletions(self) -> Records[Deletion]:
        """The unfinished deletions with revocation."""
        return self.base.records(keys.DELETION, Deletion)

    @property
    def single(self) -> Records[Revocation]:
        """The unfinished revocations of single serial numbers."""
        return self.base.records(keys.REVOCATION, Revocation)

    @property
    def revocations(self) -> Revocations:
        """The service that revokes versions and finds those that are still valid."""
        return self.issuing.open_orders.revocations

    async def revoke_earlier(self, id: CertificateId, caller: Token | None = None) -> None:
        """Revoke the versions that a certificate has replaced, for its owner or (None) for an administrator.

        Raises CertificateNotFound, NameNotAllowed, OperationInProgress, StorageUnavailable.
        """
        id = self.certificates.present(id, caller).id
        revoke = self.revocations.revoke_replaced
        await self.base.jobs.run(id.key, "revoke earlier", lambda _: revoke(id, Reason.superseded))

    async def revoke_others(self, id: CertificateId, serials: AbstractSet[str], reason: Reason | None) -> bool:
        """As the leader, revoke the given serial numbers among a record's non-current certificates.

        Return True if any was revoked. Revocations that fail at the CA are queued for a retry. Raises
        OperationInProgress, StorageUnavailable, StorageDenied.
        """

        async def revoke_and_republish(_job: Job[bool]) -> bool:
            if not await self.revocations.revoke_others(id, serials, reason):
                return False
            # Rewriting the record drops the revoked serials from it, and informs every node.
            with suppress(CertificateNotFound):
                await self.certificates.rewrite(id, lambda stored: stored)
            return True

        return await self.base.jobs.run(id.key, ("revoke", frozenset(serials)), revoke_and_republish)

    async def delete(
        self,
        id: CertificateId,
        *,
        revoke: bool,
        reason: Reason | None = None,
        versions: Container[str] | None = None,
        caller: Token | None = None,
        wait: bool = True,
    ) -> None:
        """Delete a certificate, for its owner or (None) for an administrator; with `revoke`, revoke it first.

        Without `wait`, return once the job has started: by then the certificate is deleted, unless it has to be
        revoked. `versions` is as for `CertificateService.update`. Raises CertificateNotFound (without `wait`, also if
        only deleted versions are left), NameNotAllowed, Outdated.
        """
        build_work = partial(self._deletion, id, caller, revoke=revoke, reason=reason, versions=versions, wait=wait)
        if wait:
            await self.certificates.run(id, build_work)
        else:
            await self.certificates.begin(id, build_work)

    async def revoke_one(self, found: ReadVersion, reason: Reason | None, *, key_known: bool) -> bool:
        """Revoke exactly one version, found by its serial number. Return True if it was valid until now.

        If it is the current certificate, the next version in use takes its place; if there is none, the certificate is
        deleted. With `key_compromised`, it is kept and marked as revoked instead, so that its owner is notified. Raises
        the errors of Revoker.revoke.
        """
        assert found.stored is not None, "what has a serial number can be read"
        id = found.stored.certificate.id
        serial = found.facts.serial
        at = milliseconds(self.base.clock.now())
        pending = Revocation(certificate=id.key, serial=serial, reason=reason, at=at, key_known=key_known)
        job_key = keys.REVOCATION.at(self.base.prefix, id, serial)  # a separate key, so it can run during an order
        await self.base.jobs.admitted(id.key)
        return await self.base.jobs.start(
            job_key, (reason, key_known), lambda _: self._revoke_one(found, pending)
        ).result()

    async def finish_revocations(self) -> None:
        """Finish the revocations of single versions that a leader's death or a storage failure interrupted.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum.
        """
        for job_key, pending in (await self.single.all()).items():
            if self.base.jobs.busy(job_key):
                continue
            matches = await self.revocations.find(pending.serial, [pending.id]) if self._is_recent(pending) else ()
            version = next(
                (match for match in matches if match.stored and match.stored.certificate.id == pending.id), None
            )
            if version is None:
                await self.single.forget(pending.id, pending.serial)
            else:
                with suppress(*NOT_REVOKED):
                    await self._revoke_one(version, pending, again=True)

    async def deleted(self, id: CertificateId, access: Access) -> ReadVersion:
        """Return the deleted version that `restore` would bring back.

        Its content is known until it expires (revocation.py). After that, only a caller with access to all of the
        owner's certificates can restore it. Raises CertificateNotFound if there is none, StorageUnavailable,
        StorageDenied.
        """
        id = self.certificates.locate(id)
        for newest in (await self.revocations.read(id))[:1]:
            is_visible = newest.stored is not None and access.covers(newest.stored.certificate)
            if newest.facts.deleted and not newest.facts.destroyed and (is_visible or not access.limited):
                return newest
        raise CertificateNotFound(id.key)

    async def restore(self, id: CertificateId, caller: Token) -> StoredCertificate:
        """Undo the deletion of a certificate. Nothing is ordered, and it keeps its key.

        Raises CertificateExists if it was requested again since, CertificateNotFound if nothing is left of it, Rejected
        if it was revoked, NameNotAllowed, OperationInProgress, StorageUnavailable, StorageDenied.
        """
        id = self.certificates.locate(id)
        return await self.base.jobs.run(id.key, ("restore", caller.id), partial(self._restore, id, caller))

    def _deletion(
        self,
        id: CertificateId,
        caller: Token | None,
        *,
        revoke: bool,
        reason: Reason | None,
        versions: Container[str] | None,
        wait: bool,
    ) -> Work[None]:
        signature = ("delete", revoke, reason)
        try:
            current = self.certificates.present(id, caller)
        except CertificateNotFound:
            id = self.certificates.locate(id)
            may_revoke_deleted = revoke and wait and versions is None
            if not may_revoke_deleted or self.issuing.store.knows(id) or self.base.jobs.busy(id.key):
                raise
            work = partial(self._revoke_deleted, id, caller, reason=reason)
            return Work(id=id, signature=signature, run=work, reason=_REVOCATION, quiet=True)
        if versions is not None and current.version not in versions:
            raise Outdated(current.version)
        id = current.id
        return Work(
            id=id,
            signature=signature,
            run=partial(self._revoke_present, current, reason=reason) if revoke else partial(self._delete, id),
            reason=_REVOCATION,
            quick=not revoke,
            supersedes=True,
        )

    async def finish_deletions(self) -> None:
        """Start background jobs for the unfinished deletions with revocation.

        Raises StorageUnavailable, StorageDenied.
        """
        for pending in (await self.deletions.all()).values():
            if not self.base.jobs.busy(pending.id.key):
                work = partial(self._finish_deletion, pending)
                self.base.jobs.start(pending.id.key, ("delete", True, pending.reason), work)

    async def resume_deletions(self) -> None:
        """As a new leader, restart unfinished deletions with revocation. Raises StorageUnavailable, StorageDenied."""
        await self.finish_deletions()
        for id in await self.issuing.attempts.cut_off(_REVOCATION, Step.REVOKED):  # recorded before format 11
            newest = await self.revocations.versions.read_newest(id)  # perhaps a later certificate
            if not self.base.jobs.busy(id.key) and not any(version.facts.valid for version in newest):
                self.base.jobs.start(id.key, ("delete", True, None), partial(self._revoke_and_delete, id, reason=None))

    async def dismiss(self, id: CertificateId, access: Access = EVERYTHING) -> None:
        """As the leader, dismiss a failed request.

        Raises CertificateNotFound if the caller can see no such request, OperationInProgress, CertificateExists,
        NotLeader, and StorageUnavailable if the record of its order can't be removed.
        """
        id = self.certificates.locate(id)
        if not self.certificates.attempts_within(id, access):
            self.certificates.find(id, access)
        if self.base.state.certificates.get(id.key) is not None:
            raise CertificateExists(id.key)
        if self.base.jobs.busy(id.key) and not self.base.jobs.delayed(id.key):
            raise OperationInProgress
        await self.base.jobs.begun()
        # Not `run`: a new leader would resume the order before it accepts requests.
        await self.base.jobs.start(id.key, "dismiss", partial(self._dismiss, id), supersedes=True).result()

    async def _delete(self, id: CertificateId, _job: Job[None]) -> None:
        await self.issuing.open_orders.withdraw(id)
        async with self.base.jobs.record_locks.hold(id.key):
            await self.revocations.keep_versions(id, newest=True)
            await self.issuing.store.delete(id)

    async def _revoke_present(self, present: Certificate, job: Job[None], *, reason: Reason | None) -> None:
        """Revoke and delete a certificate. If this leader dies meanwhile, the next one finishes that."""
        at = milliseconds(self.base.clock.now())
        pending = Deletion(certificate=present.id.key, serial=present.serial, reason=reason, at=at)
        if self.base.ring.format() >= formats.REVOCATIONS:
            await self.deletions.put(pending, pending.id)
        async with self._forgetting(self.deletions, pending.id):
            await self._revoke_and_delete(pending.id, job, reason=reason)

    async def _finish_deletion(self, noted: Deletion, job: Job[None]) -> None:
        """Finish a deletion that an earlier leader started, or remove its record if that is obsolete."""
        current, _ = await self.issuing.store.read_version(noted.id)
        if current is None or current.certificate.serial != noted.serial or not self._is_recent(noted):
            return await self.deletions.forget(noted.id)
        while True:
            with suppress(IssuerUnavailable):
                async with self._forgetting(self.deletions, noted.id, again=True):
                    return await self._revoke_and_delete(noted.id, job, reason=noted.reason)
            await trio.sleep(_PAUSE)

    def _is_recent(self, noted: Deletion) -> bool:
        return milliseconds(self.base.clock.now()) < noted.at + _DAY

    @asynccontextmanager
    async def _forgetting(
        self, notes: Records[Any], *place: str | CertificateId, again: bool = False
    ) -> AsyncIterator[None]:
        """Remove a pending record when the block ends, unless the action has to be retried.

        A retry is needed if storage fails, or if the CA does not respond to a retry: it may have revoked already.
        """
        failure = None
        try:
            yield
        except AcmeManagerError as error:
            if isinstance(error, StorageUnavailable) or (again and not has_refused(error)):
                raise
            failure = error
        with suppress(Unavailable):  # a later run removes it
            await notes.forget(*place)
        if failure is not None:
            raise failure

    async def _revoke_and_delete(self, id: CertificateId, _job: Job[None], *, reason: Reason | None) -> None:
        with self.issuing.attempts.noted(id, _REVOCATION, DELETED):
            versions = await self.revocations.revoke_everything(id, reason)
            await self.issuing.open_orders.withdraw(id)
            async with self.base.jobs.record_locks.hold(id.key):
                await self.revocations.versions.destroy(id, versions)
                await self.issuing.store.delete(id, revoked=any(version.stored is not None for version in versions[:1]))

    async def _revoke_one(self, found: ReadVersion, noted: Revocation, *, again: bool = False) -> bool:
        assert found.stored is not None, "see revoke_one"
        if not again:
            await self.single.put(noted, noted.id, noted.serial)
        async with self._forgetting(self.single, noted.id, noted.serial, again=again):
            was_valid = await self.revocations.revoker.revoke(found.stored, noted.reason, key_known=noted.key_known)
            await self._note_revoked(found, noted.id, key_known=noted.key_known)
        return was_valid

    async def _note_revoked(self, found: ReadVersion, id: CertificateId, *, key_known: bool) -> None:
        """Mark, replace or delete a revoked version, if it is the current certificate."""
        serial = found.facts.serial
        if found.copied:
            await self.revocations.unrevoked.forget(id, serial)
        with trio.move_on_after(_MOMENT), suppress(AcmeManagerError):
            await self.certificates.outcome(id)  # it may be storing this version, or its successor
        successor = None if key_known else await self._next_in_use(id, found.facts)
        current = self.base.state.certificates.get(id.key)
        if current is None or current.serial != serial:  # perhaps since a moment ago
            return
        if key_known or successor is not None:
            await self._replace_revoked(id, serial, successor)
        else:
            with suppress(CertificateNotFound, OperationInProgress):  # a new version is being ordered
                await self.delete(id, revoke=False)

    async def _next_in_use(self, id: CertificateId, revoked: CertificateVersion) -> StoredCertificate | None:
        """Return the newest version that an ACME client most likely still uses, to be shown as the current one.

        Many clients don't say which certificate they replace, but renew in the last third of its lifetime.
        """
        versions = await self.revocations.read(id)
        in_use = may_be_in_use(versions)
        renewed = {version.facts.serial for version in versions if _was_due(version.facts, revoked)}
        serials = in_use - renewed
        for version in versions:
            if version.facts.serial in serials and not version.facts.destroyed:
                return version.stored
        return None

    async def _replace_revoked(self, id: CertificateId, serial: str, successor: StoredCertificate | None) -> None:
        """Replace a revoked current certificate with `successor`, or mark it as revoked if there is no successor."""
        if successor is None and self.base.ring.format() < formats.REVOCATIONS:
            return  # older nodes would lose the mark

        def apply_replacement(current: StoredCertificate) -> StoredCertificate | None:
            if current.certificate.serial != serial or current.certificate.revoked_at:
                return None
            now = milliseconds(self.base.clock.now())
            if successor is None:
                changed = replace(current.certificate, revoked_at=now)
            else:
                changed = changes.with_edits(successor.certificate, successor.certificate, current.certificate)
            return attrs.evolve(successor or current, certificate=replace(changed, updated_at=now))

        with suppress(CertificateNotFound):
            await self.certificates.rewrite(id, apply_replacement)

    async def _revoke_deleted(
        self, id: CertificateId, caller: Token | None, job: Job[None], *, reason: Reason | None
    ) -> None:
        """Revoke the valid versions of a deleted certificate. Raises CertificateNotFound if there are none."""
        valid_versions = [
            version.stored
            for version in await self.revocations.read(id)
            if version.facts.valid and version.stored is not None
        ]
        if not valid_versions:
            raise CertificateNotFound(id.key)
        if caller is not None:
            for stored in valid_versions:
                check_reach(caller, stored.certificate)
        await self._revoke_and_delete(id, job, reason=reason)

    async def _restore(self, id: CertificateId, caller: Token, _job: Job[StoredCertificate]) -> StoredCertificate:
        existing = self.base.state.certificates.get(id.key)
        if existing is not None:
            raise CertificateExists(id.key) if caller.read_access.covers(existing) else CertificateNotFound(id.key)
        version = await self.deleted(id, caller.read_access)
        if version.stored is not None:
            check_reach(caller, version.stored.certificate)
        elif caller.write_access.limited:
            raise CertificateNotFound(id.key)
        authorization = self.certificates.authorization
        stored = version.stored or await self._read_deleted(id, version.facts.version)
        authorization.check(caller, stored.certificate, request_approval=True)
        with authorization.reserve_quota(stored.certificate):
            return await self._undelete(id, version)

    async def _read_deleted(self, id: CertificateId, version: int) -> StoredCertificate:
        """Read a deleted version of which there is no copy. Storage shows it only while it is undeleted."""
        stored = await self.issuing.store.undelete(id, version)
        await self.issuing.store.delete(id)
        return stored

    async def _undelete(self, id: CertificateId, found: ReadVersion) -> StoredCertificate:
        store = self.issuing.store
        revocations = self.revocations
        await self.deletions.forget(id)  # a leftover record would make the next leader revoke it
        stored = await store.undelete(id, found.facts.version)
        serial = revocations.versions.judge(found.facts.version, stored).facts.serial
        if self.certificates.was_revoked(serial):  # but Vault denied destroying it
            await store.delete(id)
            raise Rejected("the certificate was revoked, so it can't be restored: request a new certificate")
        store.publish(stored)
        with suppress(Unavailable):  # the copy expires with the certificate
            if found.copied:
                await revocations.unrevoked.forget(id, serial)
        return stored

    async def _dismiss(self, id: CertificateId, _job: Job[None]) -> None:
        await self.base.jobs.admitted()  # the order's record is known then
        await self.issuing.open_orders.withdraw(id)
        self.issuing.attempts.forget(id)


def _was_due(old: CertificateVersion, new: CertificateVersion) -> bool:
    """Return True if `old` was about to be renewed when `new` was issued."""
    if old.not_before is None or old.not_after is None or new.not_before is None:
        return False
    return new.not_before > old.not_after - (old.not_after - old.not_before) * _LAST_PART
