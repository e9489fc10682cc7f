"""Describes a request to revoke a version, and the records in which earlier releases keep such requests."""

from __future__ import annotations

import enum
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from acme_manager.common.storage import keys
from acme_manager.domain.audit.entries import SYSTEM_ORIGIN, AuditOrigin
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.relations import UNFINISHED_WORK
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.collections.registry import CollectionRegistry


class RevocationEffect(enum.StrEnum):
    """What happens to a certificate if the revoked version is still its current version."""

    NONE = "none"
    WITHDRAW = "withdraw"  # for ACME clients: the next version in use takes its place
    DELETE = "delete"


class RevocationRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Who has asked for the revocation of a version, and why."""

    at: int  # in Unix milliseconds
    origin: AuditOrigin = SYSTEM_ORIGIN
    reason: RevocationReason | None = None
    key_compromised: bool = False  # whatever `reason` says
    effect: RevocationEffect = RevocationEffect.NONE

    @property
    def is_key_leaked(self) -> bool:
        """Whether the version's private key must never be used again."""
        return self.key_compromised or self.reason == RevocationReason.keyCompromise

    def merge(self, later: RevocationRequest) -> RevocationRequest:
        """Return the request that fulfills this request and a later request for the same version."""
        keeps_reason = self.reason == RevocationReason.keyCompromise or later.reason is None
        return replace(
            self,
            origin=self.origin if later.origin == SYSTEM_ORIGIN else later.origin,
            reason=self.reason if keeps_reason else later.reason,
            key_compromised=self.key_compromised or later.key_compromised,
            effect=max(self.effect, later.effect, key=list(RevocationEffect).index),
        )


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
    """Keeps the requests that have an effect where a leader of an earlier release finds them.

    Methods raise StorageUnavailable, StorageDenied.
    """

    def __init__(self, collections: CollectionRegistry) -> None:
        self.deletions = collections.open(PENDING_DELETIONS)
        self.withdrawals = collections.open(PENDING_REVOCATIONS)

    async def read_all(self) -> Sequence[tuple[CertificateId, str, RevocationRequest]]:
        """Return each request with its certificate and serial number."""
        records = [
            *(await self.deletions.stored.read_all_or_skip()).values(),
            *(await self.withdrawals.stored.read_all_or_skip()).values(),
        ]
        return [(CertificateId.from_key(record.certificate), record.serial, _to_request(record)) for record in records]

    async def save(self, id: CertificateId, serial: str, request: RevocationRequest) -> None:
        """Store a request that has an effect."""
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
        await self.deletions.edit(id.key, lambda record: record if record and record.serial != serial else None)
        await self.withdrawals.delete(keys.REVOCATION.build_key(id, serial))


def _to_request(record: PendingDeletion) -> RevocationRequest:
    request = RevocationRequest(at=record.at, origin=record.origin, reason=record.reason)
    if isinstance(record, PendingSerialRevocation):
        return replace(request, effect=RevocationEffect.WITHDRAW, key_compromised=record.key_compromised)
    return replace(request, effect=RevocationEffect.DELETE)
