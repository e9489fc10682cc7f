"""Revocation at the CAs that issued certificates: of one, of all its versions, and what is still to be revoked."""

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

        With `key_known`, others may have its private key, whatever the reason says. Raises what Issuer.revoke and
        Cluster.confirm raise, and IssuerUnavailable if the CA takes too long.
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
        limit = self.base.context.settings.common.cert_timeout
        slow = IssuerUnavailable(
            f"the CA did not revoke the certificate within {limit:g} s (common.cert_timeout): try again later"
        )
        with ending_after(limit, slow) as scope:
            was_valid = await _revoke_at(issuer, stored, reason, scope.deadline)
        with suppress(Unavailable, InvalidRequest):  # then the CA is asked once more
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
    """The revocation of every version that is still valid, whoever issued it.

    What a CA does not revoke is left to `unrevoked`. Versions are destroyed once that is settled for all of them: a
    leader that dies before leaves them to the next one, and CAs accept a second revocation.
    """

    revoker: Revoker
    versions: Versions
    unrevoked: Unrevoked

    async def run_once(self) -> Mapping[str, int]:
        """Do what is left to do. Raises what Unrevoked.run_once raises."""
        self.revoker.revoked.forget_expired()
        return await self.unrevoked.run_once()

    async def read(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return all versions, newest first, and whatever else exists because of the record.

        Raises StorageUnavailable, StorageDenied.
        """
        copies = {one.facts.serial: one for one in await self.unrevoked.of(id)}
        read = await self.versions.read(id)
        beside = self.versions.beside(read[0], id) if read else ()
        settled = {one.facts.version for one in read if one.facts.destroyed}
        existing = {one.facts.serial: one for one in beside if one.facts.version not in settled} | copies
        by_number = {one.facts.version: one for one in existing.values()}
        versions = [_with_copy(one, by_number.get(one.facts.version)) for one in read]
        there = {one.facts.serial for one in versions}
        versions += [one for serial, one in existing.items() if serial not in there]
        return [attrs.evolve(one, copied=one.facts.serial in copies) for one in versions]

    async def find(self, serial: str, among: Iterable[CertificateId]) -> Sequence[ReadVersion]:
        """As the leader, return what has a serial number: a version of these certificates, or copies of any.

        Two CAs may have given the same one. Raises StorageUnavailable, StorageDenied.
        """
        for id in among:
            if found := [one for one in await self._read(id) if one.facts.serial == serial]:
                return found[:1]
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
        """Revoke every certificate that is no longer served, or only those up to a version, and destroy its versions.

        With `spare_clients`, leave alone what ACME clients may still use, and return its serial numbers, but not the
        `leaked` one: its key is known to others. Raises StorageUnavailable, NotLeader, NoQuorum.
        """
        versions = await self._read(id)
        served = versions[0].facts.serial if versions else ""
        old = {one.facts.serial for one in versions if upto is None or one.facts.version <= upto} - {served}
        spared = old & may_be_in_use(versions) - {leaked} if spare_clients else frozenset[str]()
        ended = [one for one in versions if one.facts.serial in old - spared]
        await self._revoke(id, ended, reason)
        await self.versions.destroy(id, ended)
        return spared

    async def revoke_others(self, id: CertificateId, serials: AbstractSet[str], reason: int | None) -> bool:
        """Revoke some certificates, unless one is the current one by now. Return whether any of them is gone.

        Raises StorageUnavailable, NotLeader, NoQuorum.
        """
        versions = await self._read(id)
        served = versions[0].facts.serial if versions else ""
        named = [one for one in versions if one.facts.serial in serials - {served}]
        await self._revoke(id, [one for one in named if not one.facts.unrevoked], reason)
        await self.versions.destroy(id, named)
        left = {one.facts.serial for one in await self._read(id) if one.facts.valid}
        return not serials <= left

    async def revoke_everything(self, id: CertificateId, reason: int | None) -> Sequence[ReadVersion]:
        """Revoke a certificate with all its versions, and return them, to be destroyed.

        If the current version can't be revoked, this raises what Revoker.revoke raises, and does nothing else.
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
        await self._revoke(id, [one for one in others if one.facts.serial != current.facts.serial], reason)
        return versions

    async def hand_over(self, id: CertificateId, to: str, known: Collection[str]) -> None:
        """Have another owner have what is needed to revoke a certificate's versions, and the old one not.

        Their record has those whose serial numbers are `known`.
        Raises InvalidRequest if somebody else keeps something in the secret, StorageUnavailable, StorageDenied.
        """
        versions = await self.read(id)
        if any(one.foreign for one in versions):
            raise InvalidRequest(
                f"certificate '{id.key}' can't be transferred: its secret in Vault also contains fields written by "
                "another program. Move those fields to another secret, then retry"
            )
        for one in versions:
            if one.stored is None or one.facts.unrevoked or not one.facts.valid:
                continue
            if one.facts.serial not in known:
                theirs = replace(one.stored.certificate, owner=to)
                await self.unrevoked.keep(attrs.evolve(one, stored=attrs.evolve(one.stored, certificate=theirs)))
            if one.copied:
                await self.unrevoked.forget(id, one.facts.serial)

    async def keep_versions(self, id: CertificateId, *, newest: bool) -> None:
        """Keep what is needed to revoke the versions of a certificate after they are gone, the `newest` one or not.

        Raises StorageUnavailable, StorageDenied.
        """
        versions = await self._read(id)
        for version in versions:
            if newest or version.facts.serial != versions[0].facts.serial:
                await self._keep(version)

    async def with_others(
        self, following: StoredCertificate, newest: int, read: StoredCertificate | None = None
    ) -> StoredCertificate:
        """Return what is about to be written after the `newest` version, with all others that exist.

        `read` is that version, if it has been read. A record of an earlier release knows no others: then all its
        versions are read, this once. Raises StorageUnavailable.
        """
        if self.revoker.base.ring.format() < formats.OTHERS:  # as leaders, older nodes would drop them
            return following
        id = following.certificate.id
        try:
            current = self.versions.judge(newest, read) if read else await self.versions.read_one(id, newest)
            known = [*self.versions.beside(current, id)]
            if known:  # mostly, the last one has expired by now
                settled = await self.versions.destroyed(id)
                known = [one for one in known if one.facts.version not in settled]
            if current.stored is not None and not current.stored.issued and newest > 1:
                known = [one for one in await self._read(id) if not one.copied]
            found = {one.facts.serial: one for one in (*known, current) if one.facts.valid}
            found.pop(plain_serial(following.certificate.serial), None)
            beside = {IssuedCertificate.of(one.stored, one.facts.version): one for one in found.values() if one.stored}
            written, left = with_others(following, beside)
            for one in left:
                await self._keep(beside[one])
        except StorageDenied as error:  # what is to be written matters more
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
        silent: dict[str, IssuerUnavailable] = {}  # issuers that did not answer, and are not asked again
        # New labels make another version of the same certificate.
        for version in {one.facts.serial: one for one in versions if one.facts.valid}.values():
            assert version.stored is not None, "it has facts"
            issuer = version.facts.issuer
            error = silent.get(issuer) or await self._error_of(version.stored, reason)
            if isinstance(error, IssuerUnavailable):
                silent[issuer] = error
            if error is not None:
                await self.unrevoked.add(version, reason, error)
            elif version.copied:
                await self.unrevoked.forget(id, version.facts.serial)

    async def _error_of(self, stored: StoredCertificate, reason: int | None) -> AcmeManagerError | None:
        try:
            await self.revoker.revoke(stored, reason)
        except NOT_REVOKED as error:
            return error
        return None


def _with_copy(version: ReadVersion, copy: ReadVersion | None) -> ReadVersion:
    """Return a version that can't be read with what its copy says."""
    facts = version.facts
    if copy is None or facts.serial:
        return version
    known = replace(copy.facts, created=facts.created, deleted=facts.deleted, destroyed=facts.destroyed)
    return attrs.evolve(copy, facts=known)


# seconds
_AGAIN = 600.0
_AGAIN_IF_REFUSED = 3600.0
NOT_REVOKED = (IssuanceFailed, IssuerUnavailable, Rejected)
"""What is raised if a CA does not revoke; Rejected, if it is no longer configured."""


class _State(enum.Enum):
    """Why there is a copy. Only a person can help after a refusal."""

    UNANSWERED = enum.auto()
    REFUSED = enum.auto()
    UNASKED = enum.auto()


class _Next(msgspec.Struct, frozen=True):
    """When to look at a copy again."""

    at: float
    state: _State = _State.UNANSWERED  # or not known yet


@attrs.define(kw_only=True, eq=False)
class Unrevoked:
    """Copies of certificates that are still valid at their CA, although storage can't show their version any more.

    Either a CA has not revoked them when it was asked to: then the leader keeps trying until they expire. Or they were
    deleted without revocation, or storage has kept too many later versions, and somebody may still want them revoked.
    `of` works on every node. Everything raises StorageUnavailable and StorageDenied.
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
        """The number of those that should have been revoked, and whose CA has not answered yet."""
        return self._count(_State.UNANSWERED)

    def _count(self, state: _State) -> int:
        return sum(one.state is state for one in self._next.values())

    async def load(self) -> None:
        """Find what an earlier leader has left."""
        paths = await self.base.storage.list(keys.UNREVOKED.at(self.base.prefix))
        self._next = {path: _Next(trio.current_time()) for path in paths}

    async def add(self, version: ReadVersion, reason: int | None, error: AcmeManagerError) -> None:
        """Keep a certificate that was not revoked because of an error, to try again.

        Its private key is kept only if the CA has not answered: otherwise that did not help either.
        """
        refused = has_refused(error)
        facts = replace(version.facts, unrevoked=str(error))
        path = await self._keep(attrs.evolve(version, facts=facts, reason=reason), with_key=not refused)
        self._put_off(path, refused=refused)
        _log.warning(
            "certificate not revoked yet and still valid; the revocation will be retried until it expires. If this "
            "persists, revoke the certificate directly at the CA",
            path=path,
            error=str(error),
            told="revocation",
        )

    async def keep(self, version: ReadVersion) -> None:
        """As the leader, keep a certificate whose version is about to get lost without revocation."""
        if self._path(version) not in self._next:
            path = await self._keep(version)
            self._next[path] = self._at_expiry(version.facts)

    async def _keep(self, version: ReadVersion, *, with_key: bool = False) -> str:
        path = self._path(version)
        stored = version.stored
        assert stored is not None, "it has a path"
        kept = attrs.evolve(stored, ca_issuer="", private_key=stored.private_key if with_key else "")
        earlier = await self._records.put(
            attrs.evolve(version, stored=kept), stored.certificate.id, version.facts.serial
        )
        if earlier and not with_key:
            try:
                await self.base.storage.destroy(path, [earlier])  # it may have the key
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
        """As the leader, return the copies with a serial number, which two CAs may have given, if they are valid."""
        paths = [path for path in self._next if path.rpartition("/")[2] == serial]
        found = [(await self._records.at(path))[0] for path in paths]
        return [attrs.evolve(one, copied=True) for one in found if one is not None and one.facts.valid]

    async def of(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return the copies of one certificate's versions that are still valid."""
        found = [(one, one.stored) for one in (await self._records.all(id)).values() if one.facts.valid]
        return [one for one, stored in found if stored is not None and stored.certificate.id.key == id.key]

    async def forget(self, id: CertificateId, serial: str) -> None:
        """Remove the copy of a certificate that has been revoked."""
        await self._records.forget(id, serial)
        self._next.pop(keys.UNREVOKED.at(self.base.prefix, id, serial), None)

    async def run_once(self) -> Mapping[str, int]:
        """Try again with those whose turn it is, and remove what has expired. Raises NotLeader, NoQuorum, too."""
        revoked = 0
        silent = set[str]()
        for path in [path for path, one in self._next.items() if one.at <= trio.current_time()]:
            revoked += await self._try(path, silent)
        return {"revoked": revoked, "left": self._count(_State.UNANSWERED) + self._count(_State.REFUSED)}

    async def _try(self, path: str, silent: set[str]) -> bool:
        """Try to revoke one, and return whether its CA has. `silent` are the issuers that do not answer."""
        version, _ = await self._records.at(path)
        if version is None:  # somebody else has settled it
            self._next.pop(path, None)
            return False
        facts = version.facts
        if facts.valid and not facts.unrevoked:
            self._next[path] = self._at_expiry(facts)
            return False
        if not facts.valid and facts.not_after is not None and facts.not_after > self.base.clock.passed():
            # If the clock is right, no CA revokes it any more, so nobody has to wait for that.
            self._next[path] = _Next(trio.current_time() + _AGAIN_IF_REFUSED, _State.UNASKED)
            return False
        if facts.valid and not await self._ask(path, version, silent):
            return False
        await self.base.storage.purge(path)
        self._next.pop(path, None)
        if facts.unrevoked:
            _log.info(
                "certificate revoked on retry"
                if facts.valid
                else "certificate expired before its revocation succeeded; retries have stopped. No action is needed",
                path=path,
            )
        return facts.valid

    async def _ask(self, path: str, version: ReadVersion, silent: set[str]) -> bool:
        """Ask the CA again to revoke one, and return whether it has."""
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
        left = (facts.not_after - self.base.clock.now()).total_seconds() if facts.not_after else 0.0
        return _Next(trio.current_time() + left, _State.UNASKED)

    def _put_off(self, path: str, *, refused: bool) -> None:
        pause, state = (_AGAIN_IF_REFUSED, _State.REFUSED) if refused else (_AGAIN, _State.UNANSWERED)
        self._next[path] = _Next(trio.current_time() + pause, state)

    def _read(self, value: Mapping[str, Any]) -> ReadVersion:
        """Return the version that was kept. Raises ValueError."""
        try:
            number, created = int(value["unrevoked_version"]), datetime.fromisoformat(value["unrevoked_created"])
        except (KeyError, TypeError) as error:
            raise ValueError(f"its version is missing: {error!r}") from error
        stored = stored_from_json(value)
        bare = CertificateVersion(version=number, created=created, deleted=False, destroyed=True)
        found = facts_of(bare, stored, self.base.clock.now())
        facts = replace(found, unrevoked=str(value.get("unrevoked_error") or ""))
        return ReadVersion(facts=facts, stored=stored, reason=value.get("unrevoked_reason"))


def _to_json(version: ReadVersion) -> Mapping[str, Any]:
    assert version.stored is not None, "there are copies only of what can be read"
    return stored_to_json(version.stored) | {
        "unrevoked_version": version.facts.version,
        "unrevoked_created": version.facts.created.isoformat(),
        "unrevoked_reason": version.reason,
        "unrevoked_error": version.facts.unrevoked,
    }


def has_refused(error: AcmeManagerError) -> bool:
    """Return whether a CA has said that it does not revoke a certificate."""
    return not isinstance(error, IssuerUnavailable | IssuerRateLimited)
