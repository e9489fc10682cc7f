"""The records in which releases before format 38 keep the revocations that delete or withdraw a certificate."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from acme_manager.common.storage import keys
from acme_manager.domain.audit.entries import SYSTEM_ORIGIN, AuditOrigin
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.relations import UNFINISHED_WORK
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.certificate_store.versions import LoadedVersion
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.revocation.pending import PendingRevocations
from acme_manager.server.services.revocation.requests import RevocationEffect, RevocationRequest
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_REQUEST_AGE_MS = 86_400_000  # earlier releases give up after a day


class PendingDeletion(msgspec.Struct, frozen=True, kw_only=True):
    """A request with the effect DELETE, as it is stored before format 38."""

    certificate: str  # CertificateId.key
    serial: str
    reason: RevocationReason | None = None
    at: int  # in Unix milliseconds
    origin: AuditOrigin = SYSTEM_ORIGIN


class PendingSerialRevocation(PendingDeletion, frozen=True, kw_only=True):
    """A request with the effect WITHDRAW, as it is stored before format 38."""

    key_compromised: bool = msgspec.field(name="key_known")


_OLD_RETENTION = "Until the revocation has ended; written only before format 38"
PENDING_DELETIONS = Declaration[PendingDeletion](
    kind=keys.DELETION,
    title="Deletions in progress",
    entry_type=PendingDeletion,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention(_OLD_RETENTION),
    references=UNFINISHED_WORK,
)
PENDING_REVOCATIONS = Declaration[PendingSerialRevocation](
    kind=keys.REVOCATION,
    title="Revocations in progress",
    entry_type=PendingSerialRevocation,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention(_OLD_RETENTION),
    references=UNFINISHED_WORK,
)


class RevocationRequestConverter:
    """Moves each request into the record of its revocation."""

    def __init__(self, deps: NodeDeps, revocations: RevocationService, pending: PendingRevocations) -> None:
        self.deletions = deps.collections.open(PENDING_DELETIONS)
        self.withdrawals = deps.collections.open(PENDING_REVOCATIONS)
        self._deps = deps
        self._revocations = revocations
        self._pending = pending

    async def convert_all(self) -> None:
        """Open the revocations that are still due, and delete the old records. Raises the errors of storage."""
        for deletion in (await self.deletions.stored.read_all_or_skip()).values():
            await self._open_revocation(deletion)
            await self.deletions.delete(deletion.certificate)
        for withdrawal in (await self.withdrawals.stored.read_all_or_skip()).values():
            await self._open_revocation(withdrawal)
            id = CertificateId.from_key(withdrawal.certificate)
            await self.withdrawals.delete(keys.REVOCATION.build_key(id, withdrawal.serial))

    async def _open_revocation(self, record: PendingDeletion) -> None:
        request = _to_request(record)
        version = await self._find_version(CertificateId.from_key(record.certificate), record.serial, request.effect)
        oldest = to_unix_milliseconds(self._deps.clock.now()) - _MAX_REQUEST_AGE_MS
        if version is not None and (request.at > oldest or version.info.unrevoked):
            self._pending.retry_now(await self._pending.open(version, request))

    async def _find_version(self, id: CertificateId, serial: str, effect: RevocationEffect) -> LoadedVersion | None:
        versions: Sequence[LoadedVersion]
        if effect is RevocationEffect.DELETE:  # applies to no later version
            newest = (await self._revocations.read_own_versions(id))[:1]
            versions = [version for version in newest if not version.info.deleted]
        else:
            versions = await self._revocations.find_by_serial(serial, [id])
        for version in versions:
            if version.stored is not None and (version.stored.certificate.id, version.info.serial) == (id, serial):
                return version
        return None


def _to_request(record: PendingDeletion) -> RevocationRequest:
    request = RevocationRequest(at=record.at, origin=record.origin, reason=record.reason)
    if isinstance(record, PendingSerialRevocation):
        return replace(request, effect=RevocationEffect.WITHDRAW, key_compromised=record.key_compromised)
    return replace(request, effect=RevocationEffect.DELETE)
