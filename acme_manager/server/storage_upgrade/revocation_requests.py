"""The records in which releases before format 38 keep the revocations that delete or withdraw a certificate."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from acme_manager.common.storage import keys
from acme_manager.domain.audit.entries import SYSTEM_ORIGIN, AuditOrigin
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.cluster import formats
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


class OldRequestRecords:
    """A `RequestMirror` for the leaders of release 0.6.0. Methods raise the errors of storage."""

    def __init__(
        self,
        deps: NodeDeps,
        revocations: RevocationService,
        pending: PendingRevocations,
        is_upgrade_complete: Callable[[], bool],
    ) -> None:
        self.deletions = deps.collections.open(PENDING_DELETIONS)
        self.withdrawals = deps.collections.open(PENDING_REVOCATIONS)
        self._deps = deps
        self._revocations = revocations
        self._pending = pending
        self._is_upgrade_complete = is_upgrade_complete
        self._recorded: set[tuple[CertificateId, str]] = set()  # with the serial number

    @property
    def _is_in_use(self) -> bool:
        return self._deps.ring.get_data_format() < formats.RELEASE_0_7

    async def load(self) -> None:
        """As a new leader, open the recorded requests, before any order of their certificates is resumed."""
        self._recorded.clear()
        if not self._is_upgrade_complete():
            await self._open_recorded_requests()

    async def dissolve(self) -> None:
        """Once no leader of release 0.6.0 can follow, move the remaining requests into their own records."""
        if not self._is_in_use:
            await self._open_recorded_requests()

    async def save(self, id: CertificateId, serial: str, request: RevocationRequest) -> None:
        """Store a request that has an effect, while a node of release 0.6.0 may become the leader."""
        if request.effect is RevocationEffect.NONE or not self._is_in_use:
            return
        self._recorded.add((id, serial))
        deletion = PendingDeletion(
            certificate=id.key, serial=serial, reason=request.reason, at=request.at, origin=request.origin
        )
        if request.effect is RevocationEffect.DELETE:
            await self.deletions.edit(id.key, lambda _: deletion)
        else:
            fields = msgspec.structs.asdict(deletion)
            withdrawal = PendingSerialRevocation(**fields, key_compromised=request.key_compromised)
            await self.withdrawals.edit(keys.REVOCATION.build_key(id, serial), lambda _: withdrawal)

    async def remove(self, id: CertificateId, serial: str) -> None:
        """Remove the requests for a version."""
        if (id, serial) in self._recorded:
            await self.deletions.edit(id.key, lambda record: record if record and record.serial != serial else None)
            await self.withdrawals.delete(keys.REVOCATION.build_key(id, serial))
            self._recorded.discard((id, serial))

    async def _open_recorded_requests(self) -> None:
        records = [
            *(await self.deletions.stored.read_all_or_skip()).values(),
            *(await self.withdrawals.stored.read_all_or_skip()).values(),
        ]
        pending = self._pending
        oldest = to_unix_milliseconds(self._deps.clock.now()) - _MAX_REQUEST_AGE_MS
        for record in records:
            id = CertificateId.from_key(record.certificate)
            request = _to_request(record)
            is_mirrored = self._is_in_use  # otherwise `open` stores the whole request
            version = await self._find_version(id, record.serial, request.effect)
            self._recorded.add((id, record.serial))
            if version is not None and (request.at > oldest or version.info.unrevoked):
                pending.retry_now(await pending.open(version, request))
                if is_mirrored:
                    continue
            await self.remove(id, record.serial)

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
