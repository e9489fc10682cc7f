"""Revokes certificates at their CAs: one version or all of them, with retries for failed revocations."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import Gauge

from acme_manager.domain import formats
from acme_manager.domain.bulk_operation import plain_serial
from acme_manager.domain.certificate import CertificateId, StoredCertificate, stored_from_json, stored_to_json
from acme_manager.domain.issued import IssuedCertificate, with_others
from acme_manager.domain.request import Reason
from acme_manager.errors import (
    AcmeManagerError,
    InvalidRequest,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    Rejected,
    StorageDenied,
    StorageUnavailable,
    Unavailable,
)
from acme_manager.ports.issuance import Issuer, Step
from acme_manager.services.activity.attempts import IssuanceProgress
from acme_manager.services.certificate_store.versions import (
    CertificateVersion,
    ReadVersion,
    RevokedSerials,
    Versions,
    facts_of,
    may_be_in_use,
)
from acme_manager.services.revocation.revoked_keys import prevent_key_reuse
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys
from acme_manager.storage.records import Records
from acme_manager.util.concurrency import ending_after

_log = structlog.get_logger(__name__)

_NOT_THE_ACCOUNT = frozenset({"unauthorized", "accountDoesNotExist"})


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Revoker:
    """Revokes certificates at their CAs."""

    base: Base
    progress: IssuanceProgress
    revoked: RevokedSerials

    async def revoke(self, stored: StoredCertificate, reason: int | None = None, *, key_known: bool = False) -> bool:
        """Revoke a certificate at the CA that issued it, and return whether it was valid until then.

        `key_compromised` marks the private key as leaked, whatever `reason` says. Raises the errors of Issuer.revoke
        and Cluster.confirm, and IssuerUnavailable if the CA takes too long.
        """
        if not stored.cert:
            _log.warning(
                "revocation skipped because the record in storage contains no certificate. If the certificate was "
                "issued, revoke it directly at the CA",
                key=stored.certificate.id.key,
            )
            return False
        await self.base.ring.confirm()
        with suppress(Unavailable, InvalidRequest):
            prevent_key_reuse(self.base, self.revoked, stored, leaked=key_known or reason == Reason.keyCompromise)
        issuer = self.base.issuers.get(stored.certificate.actual_issuer)
        timeout = self.base.context.settings.common.cert_timeout
        timeout_error = IssuerUnavailable(
            f"the CA did not revoke the certificate within {timeout:g} s (common.cert_timeout): try again later"
        )
        with ending_after(timeout, timeout_error) as scope:
            was_valid = await _revoke_at(issuer, stored, reason, scope.deadline)
        with suppress(Unavailable, InvalidRequest):  # if this fails, the CA is asked again later
            self.revoked.note(stored)
        self.progress.publish(stored.certificate.id, Step.REVOKED)
        return was_valid


async def _revoke_at(issuer: Issuer, stored: StoredCertificate, reason: int | None, until: float) -> bool:
    try:
        return await issuer.revoke(stored.cert, reason, until=until)
    except IssuanceFailed as error:
        # Another account may have ordered it, or ours may be gone: the certificate's own key can revoke it too.
        if not stored.private_key or error.problem is None or error.problem.code not in _NOT_THE_ACCOUNT:
            raise
        return await issuer.revoke(stored.cert, reason, private_key=stored.private_key, until=until)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Revocations:
    """Revokes all valid versions of a certificate, whichever CA issued them.

    Failed revocations are queued in `unrevoked`. Versions are destroyed only once each is revoked or queued: a leader
    that dies earlier leaves them to the next leader, and CAs accept a second revocation.
    """

    revoker: Revoker
    versions: Versions
    unrevoked: Unrevoked

    async def run_once(self) -> Mapping[str, int]:
        """Remove expired entries and retry pending revocations. Raises the errors of UnrevokedCertificates.run_once."""
        self.revoker.revoked.forget_expired()
        return await self.unrevoked.run_once()

    async def read(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return all versions, newest first, followed by the record's other certificates that are still valid.

        Raises StorageUnavailable, StorageDenied.
        """
        copies = {copy.facts.serial: copy for copy in await self.unrevoked.of(id)}
        stored_versions = await self.versions.read(id)
        others = self.versions.beside(stored_versions[0], id) if stored_versions else ()
        destroyed_numbers = {version.facts.version for version in stored_versions if version.facts.destroyed}
        existing = {
            other.facts.serial: other for other in others if other.facts.version not in destroyed_numbers
        } | copies
        by_number = {version.facts.version: version for version in existing.values()}
        versions = [_with_copy(version, by_number.get(version.facts.version)) for version in stored_versions]
        listed_serials = {version.facts.serial for version in versions}
        versions += [version for serial, version in existing.items() if serial not in listed_serials]
        return [attrs.evolve(version, copied=version.facts.serial in copies) for version in versions]

    async def find(self, serial: str, among: Iterable[CertificateId]) -> Sequence[ReadVersion]:
        """As the leader, find a serial number among the versions of these certificates, or else among all copies.

        Two CAs may have assigned the same serial number. Raises StorageUnavailable, StorageDenied.
        """
        for id in among:
            matches = [version for version in await self._read(id) if version.facts.serial == serial]
            if matches:
                return matches[:1]
        return await self.unrevoked.with_serial(serial)

    async def revoke_replaced(
        self,
        id: CertificateId,
        reason: int | None,
        *,
        upto: int | None = None,
        spare_clients: bool = False,
        leaked: str = "",
    ) -> AbstractSet[str]:
        """Revoke and destroy all superseded versions of a certificate, or only those up to `max_version`.

        With `spare_clients`, skip the certificates that ACME clients may still use, and return their serial numbers.
        `leaked_serial` is never skipped, since its key is compromised. Raises StorageUnavailable, NotLeader, NoQuorum.
        """
        versions = await self._read(id)
        current_serial = versions[0].facts.serial if versions else ""
        old_serials = {
            version.facts.serial for version in versions if upto is None or version.facts.version <= upto
        } - {current_serial}
        skipped_serials = old_serials & may_be_in_use(versions) - {leaked} if spare_clients else frozenset[str]()
        to_revoke = [version for version in versions if version.facts.serial in old_serials - skipped_serials]
        await self._revoke(id, to_revoke, reason)
        await self.versions.destroy(id, to_revoke)
        return skipped_serials

    async def revoke_others(self, id: CertificateId, serials: AbstractSet[str], reason: int | None) -> bool:
        """Revoke the given serial numbers, except the current certificate. Return True if any is no longer valid.

        Raises StorageUnavailable, NotLeader, NoQuorum.
        """
        versions = await self._read(id)
        current_serial = versions[0].facts.serial if versions else ""
        selected = [version for version in versions if version.facts.serial in serials - {current_serial}]
        await self._revoke(id, [version for version in selected if not version.facts.unrevoked], reason)
        await self.versions.destroy(id, selected)
        still_valid = {version.facts.serial for version in await self._read(id) if version.facts.valid}
        return not serials <= still_valid

    async def revoke_everything(self, id: CertificateId, reason: int | None) -> Sequence[ReadVersion]:
        """Revoke all versions of a certificate, and return them so that the caller can destroy them.

        If the current version can't be revoked, this raises the error of Revoker.revoke and does nothing else.
        """
        versions = await self._read(id)
        if not versions:
            return ()
        current, *others = versions
        if current.stored is not None:
            await self.revoker.revoke(current.stored, reason)
            if current.copied:
                await self.unrevoked.forget(id, current.facts.serial)
        elif current.facts.error:
            raise StorageUnavailable(
                f"the storage record of certificate '{id.key}' {current.facts.error}. Restore the record from an "
                "earlier version or a backup, then retry"
            )
        await self._revoke(id, [version for version in others if version.facts.serial != current.facts.serial], reason)
        return versions

    async def hand_over(self, id: CertificateId, to: str, known: Collection[str]) -> None:
        """Move the data needed to revoke a certificate's versions from the old owner to a new owner.

        The new owner's record already lists `serials_in_record`. Raises InvalidRequest if another program keeps data in
        the secret, StorageUnavailable, StorageDenied.
        """
        versions = await self.read(id)
        if any(version.foreign for version in versions):
            raise InvalidRequest(
                f"certificate '{id.key}' can't be transferred: its secret in Vault also contains fields written by "
                "another program. Move those fields to another secret, then retry"
            )
        for version in versions:
            if version.stored is None or version.facts.unrevoked or not version.facts.valid:
                continue
            if version.facts.serial not in known:
                transferred = replace(version.stored.certificate, owner=to)
                await self.unrevoked.keep(
                    attrs.evolve(version, stored=attrs.evolve(version.stored, certificate=transferred))
                )
            if version.copied:
                await self.unrevoked.forget(id, version.facts.serial)

    async def keep_versions(self, id: CertificateId, *, newest: bool) -> None:
        """Save copies of a certificate's valid versions, so that they can still be revoked after their removal.

        Raises StorageUnavailable, StorageDenied.
        """
        versions = await self._read(id)
        for version in versions:
            if newest or version.facts.serial != versions[0].facts.serial:
                await self._keep(version)

    async def with_others(
        self, following: StoredCertificate, newest: int, read: StoredCertificate | None = None
    ) -> StoredCertificate:
        """Return the record that is about to be written, with the list of all other certificates that are still valid.

        `newest_record` is the content of `newest_version`, if the caller has read it. A record of an earlier release
        has no such list: then all its versions are read, once. Raises StorageUnavailable.
        """
        if self.revoker.base.ring.format() < formats.OTHERS:  # as leaders, older nodes would drop them
            return following
        id = following.certificate.id
        try:
            current = self.versions.judge(newest, read) if read else await self.versions.read_one(id, newest)
            earlier = [*self.versions.beside(current, id)]
            if earlier:  # usually they have all expired by now
                destroyed_numbers = await self.versions.destroyed(id)
                earlier = [version for version in earlier if version.facts.version not in destroyed_numbers]
            if current.stored is not None and not current.stored.issued and newest > 1:
                earlier = [version for version in await self._read(id) if not version.copied]
            valid_by_serial = {version.facts.serial: version for version in (*earlier, current) if version.facts.valid}
            valid_by_serial.pop(plain_serial(following.certificate.serial), None)
            version_by_issued = {
                IssuedCertificate.of(version.stored, version.facts.version): version
                for version in valid_by_serial.values()
                if version.stored
            }
            written, overflow = with_others(following, version_by_issued)
            for issued in overflow:
                await self._keep(version_by_issued[issued])
        except StorageDenied as error:  # storing the new record matters more
            _log.error(
                "storage denied access to the certificate's earlier versions (from before its renewals), so the "
                "server may be unable to revoke them later; correct the Vault policy",
                key=id.key,
                error=error,
            )
            return following
        return written

    async def _keep(self, version: ReadVersion) -> None:
        if version.facts.valid and not version.copied:
            await self.unrevoked.keep(version)

    async def _read(self, id: CertificateId) -> Sequence[ReadVersion]:
        try:
            return await self.read(id)
        except StorageDenied as error:
            _log.error(
                "storage denied access to the certificate's earlier versions, so only the current version can be "
                "revoked; correct the Vault policy",
                key=id.key,
                error=error,
            )
            return await self.versions.read_newest(id)

    async def _revoke(self, id: CertificateId, versions: Sequence[ReadVersion], reason: int | None) -> None:
        unavailable_issuers: dict[str, IssuerUnavailable] = {}  # not contacted again
        # Changing labels adds a version with the same serial number.
        for version in {candidate.facts.serial: candidate for candidate in versions if candidate.facts.valid}.values():
            assert version.stored is not None, "it has facts"
            issuer = version.facts.issuer
            error = unavailable_issuers.get(issuer) or await self._error_of(version.stored, reason)
            if isinstance(error, IssuerUnavailable):
                unavailable_issuers[issuer] = error
            if error is not None:
                await self.unrevoked.add(version, reason, error)
            elif version.copied:
                await self.unrevoked.forget(id, version.facts.serial)

    async def _error_of(self, stored: StoredCertificate, reason: int | None) -> AcmeManagerError | None:
        """Revoke a certificate. Return the error if the CA did not revoke it, otherwise None."""
        try:
            await self.revoker.revoke(stored, reason)
        except NOT_REVOKED as error:
            return error
        return None


def _with_copy(version: ReadVersion, copy: ReadVersion | None) -> ReadVersion:
    """Return the version; if it is unreadable, with the content of its copy."""
    info = version.facts
    if copy is None or info.serial:
        return version
    merged_info = replace(copy.facts, created=info.created, deleted=info.deleted, destroyed=info.destroyed)
    return attrs.evolve(copy, facts=merged_info)


_AGAIN = 600.0
_AGAIN_IF_REFUSED = 3600.0
NOT_REVOKED = (IssuanceFailed, IssuerUnavailable, Rejected)
"""The errors raised if a CA does not revoke. Rejected means that the issuer is no longer configured."""


class _State(enum.Enum):
    """Why a copy is kept. After a refusal, only a person can help."""

    UNANSWERED = enum.auto()
    REFUSED = enum.auto()
    UNASKED = enum.auto()


class _Next(msgspec.Struct, frozen=True):
    """When to check a copy again, on Trio's clock."""

    at: float
    state: _State = _State.UNANSWERED  # or not known yet


@attrs.define(kw_only=True, eq=False)
class Unrevoked:
    """Copies of certificates that are still valid at their CA, although their version in storage is unreadable.

    Either a revocation failed, and the leader retries it until the certificate expires. Or the version was deleted
    without revocation, or pushed out of the history by later versions, and a user may still want to revoke it.
    `list_valid_copies` works on every node. All methods raise StorageUnavailable and StorageDenied.
    """

    base: Base
    revoke: Callable[[StoredCertificate, int | None], Awaitable[object]]
    _next: dict[str, _Next] = attrs.field(factory=dict, init=False)  # by path

    @property
    def _records(self) -> Records[ReadVersion]:
        return self.base.records(keys.UNREVOKED, self._read, _to_json)

    def measure(self) -> None:
        """Register the metric, which is 0 on all nodes but the leader."""
        gauge = Gauge(
            "acme_manager_certificates_unrevoked",
            "Number of certificates whose revocation is still pending because the CA did not answer or refused; "
            "reported by the leader only",
            ["state"],
            registry=self.base.context.registry,
        )
        for state in (_State.UNANSWERED, _State.REFUSED):
            gauge.labels(state.name.lower()).set_function(partial(self._shown, state))

    def _shown(self, state: _State) -> int:
        return self._count(state) if self.base.ring.leads() else 0

    @property
    def unanswered(self) -> int:
        """The number of pending revocations to which the CA has not responded yet."""
        return self._count(_State.UNANSWERED)

    def _count(self, state: _State) -> int:
        return sum(check.state is state for check in self._next.values())

    async def load(self) -> None:
        """Load the copies that an earlier leader left, and schedule each for an immediate check."""
        paths = await self.base.storage.list(keys.UNREVOKED.at(self.base.prefix))
        self._next = {path: _Next(trio.current_time()) for path in paths}

    async def add(self, version: ReadVersion, reason: int | None, error: AcmeManagerError) -> None:
        """Save a certificate whose revocation failed, and schedule a retry.

        Its private key is saved only if the CA did not respond: after a refusal, the key has already failed to help.
        """
        refused = has_refused(error)
        info = replace(version.facts, unrevoked=str(error))
        path = await self._keep(attrs.evolve(version, facts=info, reason=reason), with_key=not refused)
        self._put_off(path, refused=refused)
        _log.warning(
            "certificate not revoked yet and still valid; the revocation will be retried until it expires. If this "
            "persists, revoke the certificate directly at the CA",
            path=path,
            error=str(error),
            told="revocation",
        )

    async def keep(self, version: ReadVersion) -> None:
        """As the leader, save a copy of a certificate whose version is about to be removed without revocation."""
        if self._path(version) not in self._next:
            path = await self._keep(version)
            self._next[path] = self._at_expiry(version.facts)

    async def _keep(self, version: ReadVersion, *, with_key: bool = False) -> str:
        path = self._path(version)
        stored = version.stored
        assert stored is not None, "it has a path"
        copy = attrs.evolve(stored, ca_issuer="", private_key=stored.private_key if with_key else "")
        previous_version = await self._records.put(
            attrs.evolve(version, stored=copy), stored.certificate.id, version.facts.serial
        )
        if previous_version and not with_key:
            try:
                await self.base.storage.destroy(path, [previous_version])  # it may have the key
            except StorageDenied as denied:
                _log.error(
                    "storage denied destroying an old version of the Vault secret of a certificate that awaits "
                    "revocation. That version may contain the private key; correct the Vault policy to allow "
                    "destroying versions of this secret",
                    path=path,
                    error=denied,
                )
        return path

    def _path(self, version: ReadVersion) -> str:
        assert version.stored is not None, "a version that can't be read has no certificate"
        return keys.UNREVOKED.at(self.base.prefix, version.stored.certificate.id, version.facts.serial)

    async def with_serial(self, serial: str) -> Sequence[ReadVersion]:
        """As the leader, return the valid copies with a serial number, which two CAs may have assigned."""
        paths = [path for path in self._next if path.rpartition("/")[2] == serial]
        copies = [(await self._records.at(path))[0] for path in paths]
        return [attrs.evolve(copy, copied=True) for copy in copies if copy is not None and copy.facts.valid]

    async def of(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return the copies of one certificate's versions that are still valid."""
        copies = [(copy, copy.stored) for copy in (await self._records.all(id)).values() if copy.facts.valid]
        return [copy for copy, stored in copies if stored is not None and stored.certificate.id.key == id.key]

    async def forget(self, id: CertificateId, serial: str) -> None:
        """Remove the copy of a certificate that has been revoked."""
        await self._records.forget(id, serial)
        self._next.pop(keys.UNREVOKED.at(self.base.prefix, id, serial), None)

    async def run_once(self) -> Mapping[str, int]:
        """Retry the revocations that are due, and remove expired copies. Also raises NotLeader, NoQuorum."""
        revoked = 0
        unavailable_issuers = set[str]()
        due_paths = [path for path, check in self._next.items() if check.at <= trio.current_time()]
        for path in due_paths:
            if await self._try(path, unavailable_issuers):
                revoked += 1
        return {"revoked": revoked, "left": self._count(_State.UNANSWERED) + self._count(_State.REFUSED)}

    async def _try(self, path: str, silent: set[str]) -> bool:
        """Retry, reschedule or remove one copy. Return True if its CA revoked the certificate."""
        version, _ = await self._records.at(path)
        if version is None:  # already removed elsewhere
            self._next.pop(path, None)
            return False
        info = version.facts
        if info.valid and not info.unrevoked:
            self._next[path] = self._at_expiry(info)
            return False
        if not info.valid and info.not_after is not None and info.not_after > self.base.clock.passed():
            # If the clock is right, no CA revokes it any more, so it does not count as pending.
            self._next[path] = _Next(trio.current_time() + _AGAIN_IF_REFUSED, _State.UNASKED)
            return False
        if info.valid and not await self._ask(path, version, silent):
            return False
        await self.base.storage.purge(path)
        self._next.pop(path, None)
        if info.unrevoked:
            _log.info(
                "certificate revoked on retry"
                if info.valid
                else "certificate expired before its revocation succeeded; retries have stopped. No action is needed",
                path=path,
            )
        return info.valid

    async def _ask(self, path: str, version: ReadVersion, silent: set[str]) -> bool:
        """Ask the CA again to revoke a certificate, and return True if it did."""
        assert version.stored is not None, "a copy always has its certificate"
        if version.facts.issuer in silent:
            return False
        try:
            await self.revoke(version.stored, version.reason)
        except NOT_REVOKED as error:
            refused = has_refused(error)
            self._put_off(path, refused=refused)
            if isinstance(error, IssuerUnavailable):
                silent.add(version.facts.issuer)
            _log.info(
                "certificate still not revoked; the revocation will be retried. If this persists, revoke the "
                "certificate directly at the CA",
                path=path,
                error=str(error),
            )
            if refused and version.stored.private_key:
                await self._keep(attrs.evolve(version, facts=replace(version.facts, unrevoked=str(error))))
            return False
        return True

    def _at_expiry(self, facts: CertificateVersion) -> _Next:
        remaining_seconds = (facts.not_after - self.base.clock.now()).total_seconds() if facts.not_after else 0.0
        return _Next(trio.current_time() + remaining_seconds, _State.UNASKED)

    def _put_off(self, path: str, *, refused: bool) -> None:
        if refused:
            delay = _AGAIN_IF_REFUSED
            state = _State.REFUSED
        else:
            delay = _AGAIN
            state = _State.UNANSWERED
        self._next[path] = _Next(trio.current_time() + delay, state)

    def _read(self, value: Mapping[str, Any]) -> ReadVersion:
        """Decode a stored copy. Raises ValueError."""
        try:
            number = int(value["unrevoked_version"])
            created = datetime.fromisoformat(value["unrevoked_created"])
        except (KeyError, TypeError) as error:
            raise ValueError(f"its version is missing: {error!r}") from error
        stored = stored_from_json(value)
        version = CertificateVersion(version=number, created=created, deleted=False, destroyed=True)
        detailed = facts_of(version, stored, self.base.clock.now())
        info = replace(detailed, unrevoked=str(value.get("unrevoked_error") or ""))
        return ReadVersion(facts=info, stored=stored, reason=value.get("unrevoked_reason"))


def _to_json(version: ReadVersion) -> Mapping[str, Any]:
    assert version.stored is not None, "there are copies only of what can be read"
    return stored_to_json(version.stored) | {
        "unrevoked_version": version.facts.version,
        "unrevoked_created": version.facts.created.isoformat(),
        "unrevoked_reason": version.reason,
        "unrevoked_error": version.facts.unrevoked,
    }


def has_refused(error: AcmeManagerError) -> bool:
    """Return True if the error is a refusal to revoke, rather than an outage or a rate limit."""
    return not isinstance(error, IssuerUnavailable | IssuerRateLimited)
