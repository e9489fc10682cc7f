"""The end of certificates: deletion, which can be taken back, revocation, and the dismissal of requests that failed."""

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
_LAST_PART = 0.4  # of a certificate's life
_PAUSE = 60.0  # seconds until a CA is asked again
_MOMENT = 5.0  # seconds for other work on a revoked certificate to end
_DAY = 86_400_000  # milliseconds


class Deletion(msgspec.Struct, frozen=True, kw_only=True):
    """A deletion with revocation: of the certificate with that serial number, and of no later one under that name.

    It is stored before the CA is asked, so that whoever leads next finishes what was begun. Otherwise one that was
    revoked would go on being served as valid.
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
    """The revocation of that certificate alone, noted for the same reason. See `Removal.revoke_one`."""

    key_known: bool


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Removal:
    """Ends certificates, or what they have replaced."""

    certificates: Certificates
    base: Base
    issuing: Issuing

    @property
    def deletions(self) -> Records[Deletion]:
        """Those with revocation that have not ended."""
        return self.base.records(keys.DELETION, Deletion)

    @property
    def single(self) -> Records[Revocation]:
        """Revocations of one certificate that have not ended."""
        return self.base.records(keys.REVOCATION, Revocation)

    @property
    def revocations(self) -> Revocations:
        """What revokes, and knows what still can be."""
        return self.issuing.open_orders.revocations

    async def revoke_earlier(self, id: CertificateId, caller: Token | None = None) -> None:
        """Revoke what a certificate has replaced, for its owner or (None) for an administrator.

        Raises CertificateNotFound, NameNotAllowed, OperationInProgress, StorageUnavailable.
        """
        id, revoke = self.certificates.present(id, caller).id, self.revocations.revoke_replaced
        await self.base.jobs.run(id.key, "revoke earlier", lambda _: revoke(id, Reason.superseded))

    async def revoke_others(self, id: CertificateId, serials: AbstractSet[str], reason: Reason | None) -> bool:
        """As the leader, revoke some of what a record has beside its current certificate, and nothing else.

        Return whether any of them is gone. What a CA does not revoke is left to `unrevoked`. Raises
        OperationInProgress, StorageUnavailable, StorageDenied.
        """

        async def work(_job: Job[bool]) -> bool:
            if not await self.revocations.revoke_others(id, serials, reason):
                return False
            # Written again, the record lacks them, and every node knows.
            with suppress(CertificateNotFound):
                await self.certificates.rewrite(id, lambda present: present)
            return True

        return await self.base.jobs.run(id.key, ("revoke", frozenset(serials)), work)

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
        """Delete a certificate, for its owner or (None) for an administrator; with `revoke`, the CA revokes it first.

        Without `wait`, return once that is under way: the certificate is gone then, unless it has to be revoked.
        `versions` is as for `update`. Raises CertificateNotFound, without `wait` also where only deleted versions are
        left, NameNotAllowed, Outdated.
        """
        start = partial(self._deletion, id, caller, revoke=revoke, reason=reason, versions=versions, wait=wait)
        await (self.certificates.run if wait else self.certificates.begin)(id, start)

    async def revoke_one(self, found: ReadVersion, reason: Reason | None, *, key_known: bool) -> bool:
        """Revoke what `Revocations.find` has returned, and nothing else. Return whether it was valid until then.

        If it is the current certificate, the next one in use takes its place; if there is none, it is deleted. With
        `key_known`, others may have its private key: then it stays, marked as revoked, so that its owner hears of it.
        Raises what Revoker.revoke raises.
        """
        assert found.stored is not None, "what has a serial number can be read"
        id, serial, at = found.stored.certificate.id, found.facts.serial, milliseconds(self.base.clock.now())
        noted = Revocation(certificate=id.key, serial=serial, reason=reason, at=at, key_known=key_known)
        job = keys.REVOCATION.at(self.base.prefix, id, serial)  # which goes on beside an order
        await self.base.jobs.admitted(id.key)
        return await self.base.jobs.start(job, (reason, key_known), lambda _: self._revoke_one(found, noted)).result()

    async def finish_revocations(self) -> None:
        """Finish those of single certificates in which a leader has died, or storage has failed.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum.
        """
        for job, noted in (await self.single.all()).items():
            if self.base.jobs.busy(job):
                continue
            known = await self.revocations.find(noted.serial, [noted.id]) if self._is_recent(noted) else ()
            found = next((one for one in known if one.stored and one.stored.certificate.id == noted.id), None)
            if found is None:
                await self.single.forget(noted.id, noted.serial)
            else:
                with suppress(*NOT_REVOKED):
                    await self._revoke_one(found, noted, again=True)

    async def deleted(self, id: CertificateId, access: Access) -> ReadVersion:
        """Return the version that `restore` would bring back, as storage still has it.

        Its content is known until it has expired (revocation.py). After that, only who reaches everything of its owner
        can have it back. Raises CertificateNotFound if there is none, StorageUnavailable, StorageDenied.
        """
        id = self.certificates.locate(id)
        for newest in (await self.revocations.read(id))[:1]:
            known = newest.stored is not None and access.covers(newest.stored.certificate)
            if newest.facts.deleted and not newest.facts.destroyed and (known or not access.limited):
                return newest
        raise CertificateNotFound(id.key)

    async def restore(self, id: CertificateId, caller: Token) -> StoredCertificate:
        """Take back the deletion of a certificate. Nothing is ordered, and its key is the one that it had.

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
            present = self.certificates.present(id, caller)
        except CertificateNotFound:
            id, deleted = self.certificates.locate(id), revoke and wait and versions is None
            if not deleted or self.issuing.store.knows(id) or self.base.jobs.busy(id.key):
                raise
            work = partial(self._revoke_deleted, id, caller, reason=reason)
            return Work(id=id, signature=signature, run=work, reason=_REVOCATION, quiet=True)
        if versions is not None and present.version not in versions:
            raise Outdated(present.version)
        id = present.id
        return Work(
            id=id,
            signature=signature,
            run=partial(self._revoke_present, present, reason=reason) if revoke else partial(self._delete, id),
            reason=_REVOCATION,
            quick=not revoke,
            supersedes=True,
        )

    async def finish_deletions(self) -> None:
        """Finish, in the background, the deletions with revocation that somebody has begun.

        Raises StorageUnavailable, StorageDenied.
        """
        for noted in (await self.deletions.all()).values():
            if not self.base.jobs.busy(noted.id.key):
                work = partial(self._finish_deletion, noted)
                self.base.jobs.start(noted.id.key, ("delete", True, noted.reason), work)

    async def resume_deletions(self) -> None:
        """Do so as a new leader. Raises the same."""
        await self.finish_deletions()
        for id in await self.issuing.attempts.cut_off(_REVOCATION, Step.REVOKED):  # as leaders before format 11 note it
            there = await self.revocations.versions.read_newest(id)  # perhaps a later certificate
            if not self.base.jobs.busy(id.key) and not any(one.facts.valid for one in there):
                self.base.jobs.start(id.key, ("delete", True, None), partial(self._revoke_and_delete, id, reason=None))

    async def dismiss(self, id: CertificateId, access: Access = EVERYTHING) -> None:
        """As the leader, dismiss a failed request.

        Raises CertificateNotFound if there was none within reach, OperationInProgress, CertificateExists, NotLeader,
        and StorageUnavailable if the record of its order can't be removed.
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
        noted = Deletion(certificate=present.id.key, serial=present.serial, reason=reason, at=at)
        if self.base.ring.format() >= formats.REVOCATIONS:
            await self.deletions.put(noted, noted.id)
        async with self._forgetting(self.deletions, noted.id):
            await self._revoke_and_delete(noted.id, job, reason=reason)

    async def _finish_deletion(self, noted: Deletion, job: Job[None]) -> None:
        """Finish what an earlier leader has begun, unless that has been settled: its note was only left."""
        present, _ = await self.issuing.store.read_version(noted.id)
        if present is None or present.certificate.serial != noted.serial or not self._is_recent(noted):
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
        """Forget a note once the block has ended, unless it has to be done again.

        That is so if storage fails, or if the CA does not answer the second time: it may have revoked already.
        """
        failure = None
        try:
            yield
        except AcmeManagerError as error:
            if isinstance(error, StorageUnavailable) or (again and not has_refused(error)):
                raise
            failure = error
        with suppress(Unavailable):  # then it is forgotten later
            await notes.forget(*place)
        if failure is not None:
            raise failure

    async def _revoke_and_delete(self, id: CertificateId, _job: Job[None], *, reason: Reason | None) -> None:
        with self.issuing.attempts.noted(id, _REVOCATION, DELETED):
            versions = await self.revocations.revoke_everything(id, reason)
            await self.issuing.open_orders.withdraw(id)
            async with self.base.jobs.record_locks.hold(id.key):
                await self.revocations.versions.destroy(id, versions)
                await self.issuing.store.delete(id, revoked=any(one.stored is not None for one in versions[:1]))

    async def _revoke_one(self, found: ReadVersion, noted: Revocation, *, again: bool = False) -> bool:
        assert found.stored is not None, "see revoke_one"
        if not again:
            await self.single.put(noted, noted.id, noted.serial)
        async with self._forgetting(self.single, noted.id, noted.serial, again=again):
            was_valid = await self.revocations.revoker.revoke(found.stored, noted.reason, key_known=noted.key_known)
            await self._note_revoked(found, noted.id, key_known=noted.key_known)
        return was_valid

    async def _note_revoked(self, found: ReadVersion, id: CertificateId, *, key_known: bool) -> None:
        """Mark, replace or delete what a CA has revoked, if it is the current certificate."""
        serial = found.facts.serial
        if found.copied:
            await self.revocations.unrevoked.forget(id, serial)
        with trio.move_on_after(_MOMENT), suppress(AcmeManagerError):
            await self.certificates.outcome(id)  # of an order that has brought this one, or is about to bring another
        successor = None if key_known else await self._next_in_use(id, found.facts)
        present = self.base.state.certificates.get(id.key)
        if present is None or present.serial != serial:  # perhaps since a moment ago
            return
        if key_known or successor is not None:
            await self._replace_revoked(id, serial, successor)
        else:
            with suppress(CertificateNotFound, OperationInProgress):  # there will be another one
                await self.delete(id, revoke=False)

    async def _next_in_use(self, id: CertificateId, revoked: CertificateVersion) -> StoredCertificate | None:
        """Return the newest certificate that an ACME client most likely uses, so that people see that one.

        Many clients don't say what they replace, but renew in the last third of a certificate's life.
        """
        versions = await self.revocations.read(id)
        serials = may_be_in_use(versions) - {one.facts.serial for one in versions if _was_due(one.facts, revoked)}
        return next((one.stored for one in versions if one.facts.serial in serials and not one.facts.destroyed), None)

    async def _replace_revoked(self, id: CertificateId, serial: str, successor: StoredCertificate | None) -> None:
        """Have another certificate take the place of a revoked one, unless one has; without any, mark that one."""
        if successor is None and self.base.ring.format() < formats.REVOCATIONS:
            return  # older nodes would lose the mark

        def replaced(present: StoredCertificate) -> StoredCertificate | None:
            if present.certificate.serial != serial or present.certificate.revoked_at:
                return None
            now = milliseconds(self.base.clock.now())
            if successor is None:
                changed = replace(present.certificate, revoked_at=now)
            else:
                changed = changes.with_edits(successor.certificate, successor.certificate, present.certificate)
            return attrs.evolve(successor or present, certificate=replace(changed, updated_at=now))

        with suppress(CertificateNotFound):
            await self.certificates.rewrite(id, replaced)

    async def _revoke_deleted(
        self, id: CertificateId, caller: Token | None, job: Job[None], *, reason: Reason | None
    ) -> None:
        """Revoke what is still valid of a certificate that was deleted. Raises CertificateNotFound if nothing is."""
        left = [one.stored for one in await self.revocations.read(id) if one.facts.valid and one.stored is not None]
        if not left:
            raise CertificateNotFound(id.key)
        if caller is not None:
            for stored in left:
                check_reach(caller, stored.certificate)
        await self._revoke_and_delete(id, job, reason=reason)

    async def _restore(self, id: CertificateId, caller: Token, _job: Job[StoredCertificate]) -> StoredCertificate:
        if (there := self.base.state.certificates.get(id.key)) is not None:
            raise CertificateExists(id.key) if caller.read_access.covers(there) else CertificateNotFound(id.key)
        found = await self.deleted(id, caller.read_access)
        if found.stored is not None:
            check_reach(caller, found.stored.certificate)
        elif caller.write_access.limited:
            raise CertificateNotFound(id.key)
        authorization = self.certificates.authorization
        stored = found.stored or await self._read_deleted(id, found.facts.version)
        authorization.check(caller, stored.certificate, request_approval=True)
        with authorization.reserve_quota(stored.certificate):
            return await self._undelete(id, found)

    async def _read_deleted(self, id: CertificateId, version: int) -> StoredCertificate:
        """Read a deleted version of which there is no copy. Storage shows it only while it is undeleted."""
        stored = await self.issuing.store.undelete(id, version)
        await self.issuing.store.delete(id)
        return stored

    async def _undelete(self, id: CertificateId, found: ReadVersion) -> StoredCertificate:
        store, revocations = self.issuing.store, self.revocations
        await self.deletions.forget(id)  # one that was left would have the next leader revoke it
        stored = await store.undelete(id, found.facts.version)
        serial = revocations.versions.judge(found.facts.version, stored).facts.serial
        if self.certificates.was_revoked(serial):  # but Vault has not let us destroy it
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
    """Return whether a certificate was about to be renewed when another one was issued."""
    if old.not_before is None or old.not_after is None or new.not_before is None:
        return False
    return new.not_before > old.not_after - (old.not_after - old.not_before) * _LAST_PART
