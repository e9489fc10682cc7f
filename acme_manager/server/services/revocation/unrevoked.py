"""Keeps copies of certificates that may still need revocation. pending.py carries out the revocations."""

from __future__ import annotations

from collections.abc import Container, Sequence

import attrs
import trio

from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
)
from acme_manager.domain.certificates.identity import is_same_certificate
from acme_manager.domain.certificates.issued import NO_STORAGE_VERSION
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    LoadedVersion,
)
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.revocation.copies import RevocationCopy
from acme_manager.server.services.revocation.requests import RevocationRequest
from acme_manager.server.services.runtime.dependencies import NodeDeps

_CLOCK_RECHECK_SECONDS = 3600.0  # for a copy that has expired only by this node's clock


@attrs.define(kw_only=True, eq=False)
class UnrevokedCertificates:
    """Copies of certificates that are still valid at their CA, even if their version in storage is unreadable.

    Either a revocation was requested, and the copy is its record. Or the version was deleted without revocation, or
    pushed out of the history by later versions, and a user may still want to revoke it. `list_valid_copies` works on
    every node. All methods raise StorageUnavailable and StorageDenied.
    """

    deps: NodeDeps
    copies: Collection[RevocationCopy]
    unread_keys: set[str] = attrs.field(factory=set, init=False)  # of the copies that an earlier leader has left
    _schedule: dict[str, float] = attrs.field(factory=dict, init=False)  # by key: the next review, on Trio's clock

    async def load(self) -> None:
        """List the copies that an earlier leader left, and schedule each for an immediate review."""
        self.unread_keys = set(await self.copies.stored.list_names())
        self._schedule = dict.fromkeys(self.unread_keys, trio.current_time())

    def has_copy(self, key: str) -> bool:
        """As the leader, return whether a copy exists."""
        return key in self._schedule

    async def save_request(
        self, version: LoadedVersion, request: RevocationRequest, error: str, *, is_refused: bool = False
    ) -> None:
        """As the leader, save the record of a revocation. After a refusal, the private key can't or must not help."""
        copy = attrs.evolve(
            _build_copy(version, with_key=not is_refused),
            reason=request.reason,
            error=error,
            request=request,
            is_refused=is_refused,
        )
        await self._write_copy(version, copy)

    async def save_copy(self, version: LoadedVersion, *, overwrite: bool = False) -> None:
        """As the leader, save a copy of a certificate whose version is about to be removed without revocation."""
        if overwrite or not self.has_copy(build_copy_key(version)):
            await self._write_copy(version, _build_copy(version, with_key=False))

    async def _write_copy(self, version: LoadedVersion, copy: RevocationCopy) -> None:
        key = build_copy_key(version)
        await self.copies.edit(key, lambda _: copy)
        self.unread_keys.discard(key)
        self._schedule_review(key, version.info)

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
        assert version.stored is not None, "see build_copy_key"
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
        self._forget(key)

    def list_due_keys(self) -> list[str]:
        """Return the keys of the copies that are unread, or may have expired."""
        return [key for key, review_at in self._schedule.items() if review_at <= trio.current_time()]

    async def review(self, key: str) -> RevocationCopy | None:
        """Return a copy, or remove it if it has expired. An open revocation ends its own record."""
        copy = await self.copies.stored.read_or_skip(key)
        if copy is None:
            self._forget(key)
            return None
        info = copy.to_version(self.deps.clock.now()).info
        is_expired = info.not_after is None or info.not_after <= self.deps.clock.certainly_passed_time()
        if is_expired and (copy.is_refused or not copy.error):
            await self.copies.delete(key)
            self._forget(key)
            return None
        self.unread_keys.discard(key)
        if self.has_copy(key):
            self._schedule_review(key, info)
        return copy

    def _schedule_review(self, key: str, info: CertificateVersion) -> None:
        remaining_seconds = (info.not_after - self.deps.clock.now()).total_seconds() if info.not_after else 0.0
        self._schedule[key] = trio.current_time() + (
            remaining_seconds if remaining_seconds > 0 else _CLOCK_RECHECK_SECONDS
        )

    def _forget(self, key: str) -> None:
        self._schedule.pop(key, None)
        self.unread_keys.discard(key)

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


def build_copy_key(version: LoadedVersion) -> str:
    """Return the key of a readable version's copy."""
    assert version.stored is not None, "a version that can't be read has no certificate"
    return keys.UNREVOKED.build_key(version.stored.certificate.id, version.info.serial)


def _build_copy(version: LoadedVersion, *, with_key: bool) -> RevocationCopy:
    stored = version.stored
    assert stored is not None, "see build_copy_key"
    return RevocationCopy(
        stored=attrs.evolve(stored, ca_issuer="", private_key=stored.private_key if with_key else ""),
        version=version.info.version,
        created=version.info.created,
    )
