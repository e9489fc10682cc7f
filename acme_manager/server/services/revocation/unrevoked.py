"""Keeps copies of certificates that may still need revocation, and retries failed revocations."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from functools import partial

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import Gauge

from acme_manager.common.errors import (
    AcmeManagerError,
    InputRejected,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
)
from acme_manager.domain.certificates.identity import is_same_certificate
from acme_manager.domain.certificates.issued import NO_STORAGE_VERSION
from acme_manager.server.services.certificate_store.revocation_facts import RevocationNotStored
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    LoadedVersion,
)
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.revocation.copies import RevocationCopy
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)


_RETRY_UNANSWERED_SECONDS = 600.0
_RETRY_REFUSED_SECONDS = 3600.0
REVOCATION_ERRORS = (IssuanceFailed, IssuerUnavailable, InputRejected)
"""The errors raised if a CA does not revoke. Rejected means that the issuer is no longer configured."""


class _RevocationState(enum.Enum):
    """Why a copy is kept. After a refusal, only a person can help."""

    UNANSWERED = enum.auto()
    REFUSED = enum.auto()
    UNASKED = enum.auto()


class _ScheduledCheck(msgspec.Struct, frozen=True):
    """When to check a copy again, on Trio's clock."""

    at: float
    state: _RevocationState = _RevocationState.UNANSWERED  # or not known yet


@attrs.define(kw_only=True, eq=False)
class UnrevokedCertificates:
    """Copies of certificates that are still valid at their CA, although their version in storage is unreadable.

    Either a revocation failed, and the leader retries it until the certificate expires. Or the version was deleted
    without revocation, or pushed out of the history by later versions, and a user may still want to revoke it.
    `list_valid_copies` works on every node. All methods raise StorageUnavailable and StorageDenied.
    """

    deps: NodeDeps
    revoke: Callable[[StoredCertificate, int | None], Awaitable[object]]
    copies: Collection[RevocationCopy]
    _schedule: dict[str, _ScheduledCheck] = attrs.field(factory=dict, init=False)  # by key

    def register_metrics(self) -> None:
        """Register the metric, which is 0 on all nodes but the leader."""
        gauge = Gauge(
            "acme_manager_certificates_unrevoked",
            "Number of certificates whose revocation is still pending because the CA did not answer or refused; "
            "reported by the leader only",
            ["state"],
            registry=self.deps.context.registry,
        )
        for state in (_RevocationState.UNANSWERED, _RevocationState.REFUSED):
            gauge.labels(state.name.lower()).set_function(partial(self._gauge_value, state))

    def _gauge_value(self, state: _RevocationState) -> int:
        return self._count_in_state(state) if self.deps.ring.is_leader() else 0

    @property
    def unanswered_count(self) -> int:
        """The number of pending revocations to which the CA has not responded yet."""
        return self._count_in_state(_RevocationState.UNANSWERED)

    def _count_in_state(self, state: _RevocationState) -> int:
        return sum(check.state is state for check in self._schedule.values())

    async def load(self) -> None:
        """Load the copies that an earlier leader left, and schedule each for an immediate check."""
        copy_keys = await self.copies.stored.list_names()
        self._schedule = {key: _ScheduledCheck(trio.current_time()) for key in copy_keys}

    async def queue_for_retry(self, version: LoadedVersion, reason: int | None, error: AcmeManagerError) -> None:
        """Save a certificate whose revocation failed, and schedule a retry.

        Its private key is saved only if the CA did not respond: after a refusal, the key can't or must not help.
        """
        refused = is_revocation_refused(error)
        info = replace(version.info, unrevoked=str(error))
        key = await self._write_copy(attrs.evolve(version, info=info, reason=reason), with_key=not refused)
        self._schedule_retry(key, refused=refused)
        _log.warning(
            "certificate not revoked yet and still valid; the revocation will be retried until it expires. If this "
            "persists, revoke the certificate directly at the CA",
            path=self.copies.stored.locate_path(key),
            error=str(error),
            alerted_as="revocation",
        )

    async def save_copy(self, version: LoadedVersion, *, overwrite: bool = False) -> None:
        """As the leader, save a copy of a certificate whose version is about to be removed without revocation."""
        if overwrite or self._copy_key(version) not in self._schedule:
            key = await self._write_copy(version)
            self._schedule[key] = self._check_at_expiry(version.info)

    async def _write_copy(self, version: LoadedVersion, *, with_key: bool = False) -> str:
        key = self._copy_key(version)
        stored = version.stored
        assert stored is not None, "see _copy_key"
        copy = RevocationCopy(
            stored=attrs.evolve(stored, ca_issuer="", private_key=stored.private_key if with_key else ""),
            version=version.info.version,
            created=version.info.created,
            reason=version.reason,
            error=version.info.unrevoked,
        )
        await self.copies.edit(key, lambda _: copy)
        return key

    def _copy_key(self, version: LoadedVersion) -> str:
        assert version.stored is not None, "a version that can't be read has no certificate"
        return keys.UNREVOKED.build_key(version.stored.certificate.id, version.info.serial)

    async def find_by_serial(self, serial: str) -> Sequence[LoadedVersion]:
        """As the leader, return the valid copies with a serial number, which two CAs may have assigned."""
        copy_keys = [key for key in self._schedule if key.rpartition("/")[2] == serial]
        copies = [await self._read_copy(key) for key in copy_keys]
        return [attrs.evolve(copy, has_copy=True) for copy in copies if copy is not None and copy.info.valid]

    async def find_certificate_ids(self, serials: Container[str]) -> set[CertificateId]:
        """As the leader, return the certificates that have a copy with one of these serial numbers."""
        copy_keys = [key for key in self._schedule if key.rpartition("/")[2] in serials]
        copies = [await self._read_copy(key) for key in copy_keys]
        return {copy.stored.certificate.id for copy in copies if copy is not None and copy.stored is not None}

    async def list_valid_copies(self, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return the copies of one certificate's versions that are still valid."""
        copies = [(copy, copy.stored) for copy in await self._read_folder(id) if copy.info.valid]
        return [copy for copy, stored in copies if stored is not None and stored.certificate.id.key == id.key]

    async def has_current_record(self, version: LoadedVersion) -> bool:
        """Return True if a version belongs to a certificate that exists, for example after a restoration."""
        assert version.stored is not None, "see _copy_key"
        deleted = version.stored.certificate
        async for record in CooperativeIterator(tuple(self.deps.state.certificates.records_of_owner(deleted.owner))):
            if is_same_certificate(record, deleted):
                return True
        return False

    async def find_predecessors_from_former_ids(
        self, certificates: Sequence[Certificate]
    ) -> list[tuple[Certificate, Certificate]]:
        """Return each renamed certificate with each valid deleted certificate that the rename has copied."""
        folder = (certificates[0].id,) if len(certificates) == 1 else ()
        copy_keys = await self.copies.stored.list_names(keys.UNREVOKED.build_key(*folder))
        folders = {key.rpartition("/")[0] for key in copy_keys}
        found = []
        async for certificate in CooperativeIterator(certificates):
            if keys.UNREVOKED.build_key(certificate.id) not in folders:
                continue
            for copy in select_from_former_ids(await self.list_valid_copies(certificate.id)):
                assert copy.stored is not None, "a copy always has its certificate"
                deleted = copy.stored.certificate
                if deleted.uid != certificate.uid and not await self.has_current_record(copy):
                    found.append((certificate, deleted))
        return found

    async def list_certificates_of_owner(self, owner: str | None) -> Sequence[Certificate]:
        """Return the certificates in the valid copies of an owner, or (None) of all. Also raises InvalidRequest."""
        folder = () if owner is None else (owner,)
        copies = await self._read_folder(*folder)
        return [copy.stored.certificate for copy in copies if copy.stored is not None and copy.info.valid]

    async def remove_copy(self, id: CertificateId, serial: str) -> None:
        """Remove the copy of a certificate that has been revoked."""
        key = keys.UNREVOKED.build_key(id, serial)
        await self.copies.delete(key)
        self._schedule.pop(key, None)

    async def run_once(self) -> Mapping[str, int]:
        """Retry the revocations that are due, and remove expired copies. Also raises NotLeader, NoQuorum."""
        revoked = 0
        unavailable_issuers = set[str]()
        due_keys = [key for key, check in self._schedule.items() if check.at <= trio.current_time()]
        for key in due_keys:
            if await self._process_due_copy(key, unavailable_issuers):
                revoked += 1
        return {
            "revoked": revoked,
            "left": self._count_in_state(_RevocationState.UNANSWERED) + self._count_in_state(_RevocationState.REFUSED),
        }

    async def _process_due_copy(self, key: str, unavailable_issuers: set[str]) -> bool:
        """Retry, reschedule or remove one copy. Return True if its CA revoked the certificate."""
        version = await self._read_copy(key)
        if version is None:  # already removed elsewhere
            self._schedule.pop(key, None)
            return False
        info = version.info
        if info.valid and not info.unrevoked:
            self._schedule[key] = self._check_at_expiry(info)
            return False
        if not info.valid and info.not_after is not None and info.not_after > self.deps.clock.certainly_passed_time():
            # If the clock is right, no CA revokes it any more, so it does not count as pending.
            self._schedule[key] = _ScheduledCheck(
                trio.current_time() + _RETRY_REFUSED_SECONDS, _RevocationState.UNASKED
            )
            return False
        if info.valid and not await self._retry_revocation(key, version, unavailable_issuers):
            return False
        await self.copies.delete(key)
        self._schedule.pop(key, None)
        if info.unrevoked:
            _log.info(
                "certificate revoked on retry"
                if info.valid
                else "certificate expired before its revocation succeeded; retries have stopped. No action is needed",
                path=self.copies.stored.locate_path(key),
            )
        return info.valid

    async def _retry_revocation(self, key: str, version: LoadedVersion, unavailable_issuers: set[str]) -> bool:
        """Ask the CA again to revoke a certificate, and return True if its copy is no longer needed."""
        assert version.stored is not None, "a copy always has its certificate"
        if version.info.issuer in unavailable_issuers:
            return False
        try:
            await self.revoke(version.stored, version.reason)
        except RevocationNotStored:  # the collections report errors that last
            self._schedule_retry(key, refused=False)
            return False
        except REVOCATION_ERRORS as error:
            refused = is_revocation_refused(error)
            self._schedule_retry(key, refused=refused)
            if isinstance(error, IssuerUnavailable):
                unavailable_issuers.add(version.info.issuer)
            _log.info(
                "certificate still not revoked; the revocation will be retried. If this persists, revoke the "
                "certificate directly at the CA",
                path=self.copies.stored.locate_path(key),
                error=str(error),
            )
            if refused and version.stored.private_key:
                await self._write_copy(attrs.evolve(version, info=replace(version.info, unrevoked=str(error))))
            return False
        return True

    def _check_at_expiry(self, info: CertificateVersion) -> _ScheduledCheck:
        remaining_seconds = (info.not_after - self.deps.clock.now()).total_seconds() if info.not_after else 0.0
        return _ScheduledCheck(trio.current_time() + remaining_seconds, _RevocationState.UNASKED)

    def _schedule_retry(self, key: str, *, refused: bool) -> None:
        if refused:
            delay = _RETRY_REFUSED_SECONDS
            state = _RevocationState.REFUSED
        else:
            delay = _RETRY_UNANSWERED_SECONDS
            state = _RevocationState.UNANSWERED
        self._schedule[key] = _ScheduledCheck(trio.current_time() + delay, state)

    async def _read_copy(self, key: str) -> LoadedVersion | None:
        copy = await self.copies.stored.read_or_skip(key)
        return None if copy is None else copy.to_version(self.deps.clock.now())

    async def _read_folder(self, *names: str | CertificateId) -> Sequence[LoadedVersion]:
        copies = await self.copies.stored.read_all_or_skip(keys.UNREVOKED.build_key(*names))
        now = self.deps.clock.now()
        return [copies[key].to_version(now) async for key in CooperativeIterator(sorted(copies))]


def select_from_former_ids(copies: Sequence[LoadedVersion]) -> Sequence[LoadedVersion]:
    """Return the copies under one ID whose certificate has left no numbered copy there, as a deletion would."""
    local_uids = {
        copy.stored.certificate.uid for copy in copies if copy.stored and copy.info.version != NO_STORAGE_VERSION
    }
    return [copy for copy in copies if copy.stored and copy.stored.certificate.uid not in local_uids]


def is_revocation_refused(error: AcmeManagerError) -> bool:
    """Return True if the error is a refusal to revoke, rather than an outage or a rate limit."""
    return not isinstance(error, IssuerUnavailable | IssuerRateLimited)
