"""The versions of a certificate in storage, and which of them are still valid at their CA."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from itertools import product

import attrs
import msgspec
import structlog
from cryptography import x509
from msgspec.structs import replace

from acme_manager.domain.certificate import CertificateId, StoredCertificate, foreign_fields, stored_from_json
from acme_manager.domain.issued import others_in
from acme_manager.domain.keys import certificate_id, describe, parse_csr, read_csr, spki
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.errors import InvalidRequest, StorageDenied
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.ports.storage import VersionInfo
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

_AT_ONCE = 4
_REVOKED = "revoked/"  # followed by a serial number and its issuer: when that certificate expires, in Unix milliseconds
_OF_CLIENTS = "revoked-client/"  # likewise, if an ACME client has it
_AUTHORITY = "revoked-authority/"  # likewise: its authority key identifier, until all nodes have stopped
_LEAKED = "leaked/"  # followed by the hash of a key that others know: until when it is remembered
_RETIRED = "retired/"  # likewise, for the key of a certificate that was revoked while in use, for any reason
_RETIRED_AFTER_EXPIRY = timedelta(days=90)  # an agent may be offline for a long time
_REMEMBERED = timedelta(days=1000)  # more than hosts keep a key


class RevokedSerials:
    """The serial numbers of what was revoked here, and has not expired. Writes raise NotLeader, NoQuorum.

    They are in the shared map. ACME clients may ask about theirs until they expire, so the leader also keeps those in
    storage (leader/reconciler.py). Others are destroyed there; if Vault denies that, they are revoked once more after
    all nodes have stopped, which CAs accept.
    """

    KEPT = _LEAKED, _OF_CLIENTS, _RETIRED  # if storage has no room for all, the last are dropped

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._shared = shared
        self._clock = clock

    def has(self, serial: str, issuers: Iterable[str]) -> bool:
        """Return whether a certificate from one of these issuers was revoked."""
        now = milliseconds(self._clock.now())
        places = product((_REVOKED, _OF_CLIENTS), issuers)
        return any(int(self._shared.get(f"{prefix}{serial}/{issuer}") or 0) > now for prefix, issuer in places)

    def note(self, stored: StoredCertificate) -> None:
        """Tell every node that a certificate was revoked."""
        facts = describe(stored.cert)
        prefix = _OF_CLIENTS if stored.certificate.acme_account else _REVOKED
        place = f"{prefix}{facts.serial}/{stored.certificate.actual_issuer}"
        self._shared.put(place, str(milliseconds(facts.not_after)).encode())
        authority = certificate_id(stored.cert).partition(".")[0]
        self._shared.put(f"{_AUTHORITY}{facts.serial}/{stored.certificate.actual_issuer}", authority.encode())

    def may_be_signed_by(self, serial: str, issuer: str, authority: str) -> bool:
        """Return False if a revoked certificate is known to have another authority key identifier (base64url)."""
        known = self._shared.get(f"{_AUTHORITY}{serial}/{issuer}")
        return not known or known == authority.encode()

    def check_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with a key that others know, if a certificate was revoked for that."""
        if csr and self._shared.get(_place_of(spki(read_csr(parse_csr(csr).der)))) is not None:
            told = (
                "the CSR uses the key of a certificate that was revoked for keyCompromise, or by the holder of the key"
            )
            raise InvalidRequest(
                f"invalid 'csr' parameter: {told}: create another key and send a new CSR for it", "csr"
            )

    def has_leaked_key(self, stored: StoredCertificate) -> bool:
        """Return True if any certificate with the same key was revoked because the key leaked. Raises ValueError."""
        return self._shared.get(_place_of(spki(x509.load_pem_x509_certificate(stored.cert.encode())))) is not None

    def note_leaked(self, stored: StoredCertificate) -> None:
        """Tell every node that others know the key of a certificate."""
        until = milliseconds(self._clock.now() + _REMEMBERED)
        self._shared.put(_place_of(spki(x509.load_pem_x509_certificate(stored.cert.encode()))), str(until).encode())

    def retire_key(self, stored: StoredCertificate) -> None:
        """Tell every node that agents should not reuse the key of a revoked certificate."""
        leaf = x509.load_pem_x509_certificate(stored.cert.encode())
        until = milliseconds(leaf.not_valid_after_utc + _RETIRED_AFTER_EXPIRY)
        self._shared.put(_place_of(spki(leaf), _RETIRED), str(until).encode())

    def refuse_retired_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with a key that `retire_key` has noted."""
        if csr and self._shared.get(_place_of(spki(read_csr(parse_csr(csr).der)), _RETIRED)) is not None:
            problem = "the CSR uses the key of a certificate that was revoked"
            raise InvalidRequest(
                f"invalid 'csr' parameter: {problem}: create another key and send a new CSR for it", "csr"
            )

    def forget_expired(self) -> None:
        """Forget those that are no longer valid anyway, and the notes of earlier releases."""
        now = milliseconds(self._clock.passed())
        for key, until in [one for prefix in (_REVOKED, *self.KEPT) for one in self._shared.items(prefix)]:
            if int(until) <= now:
                self._shared.remove(key)
        for key, _ in list(self._shared.items(_AUTHORITY)):
            place = key.removeprefix(_AUTHORITY)
            if not any(self._shared.get(prefix + place) for prefix in (_REVOKED, _OF_CLIENTS)):
                self._shared.remove(key)
        for key, _ in list(self._shared.items("cleanup/")):
            self._shared.remove(key)


def _place_of(key: bytes, prefix: str = _LEAKED) -> str:
    return prefix + hashlib.sha256(key).hexdigest()


class CertificateVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One stored version of a certificate.

    A version that is deleted, destroyed or unreadable has no certificate details. `error` says why a version is
    unreadable.

    - `issuer`: the issuer that issued this version.
    - `fingerprint`: the same value as `fingerprint` in the certificate's metadata.
    - `key`: the key type, such as `ECDSA-256`.
    - `valid`: true until the version expires or this server revokes it.
    - `unrevoked`: why a requested revocation has not succeeded yet. The server keeps retrying.
    """

    version: int
    created: datetime
    deleted: bool = False
    destroyed: bool = False
    valid: bool = False
    serial: str = ""
    fingerprint: str = ""
    issuer: str = ""
    key: str = ""
    not_before: datetime | None = None
    not_after: datetime | None = None
    error: str = ""
    unrevoked: str = ""


def facts_of(bare: CertificateVersion, stored: StoredCertificate, now: datetime) -> CertificateVersion:
    """Return a version with the facts of its certificate. Raises ValueError if there is none."""
    facts = describe(stored.cert)
    return replace(
        bare,
        valid=facts.not_after > now and not stored.certificate.revoked_at,
        serial=facts.serial,
        fingerprint=stored.certificate.fingerprint,
        issuer=stored.certificate.actual_issuer,
        key=facts.encryption,
        not_before=facts.not_before,
        not_after=facts.not_after,
    )


def distinct(versions: Iterable[CertificateVersion]) -> Sequence[CertificateVersion]:
    """Return one version of each certificate that is still valid: new labels make another version of the same."""
    return list({one.serial: one for one in versions if one.valid}.values())


@attrs.frozen(kw_only=True)
class ReadVersion:
    """A version as it was read. `foreign`: somebody else keeps something in it too. `copied`: see revocation.py.

    `reason` is why such a copy is to be revoked.
    """

    facts: CertificateVersion
    stored: StoredCertificate | None = None  # None if it can't be read
    foreign: bool = False
    copied: bool = False
    reason: int | None = None


def may_be_in_use(versions: Sequence[ReadVersion]) -> set[str]:
    """Return the serial numbers of valid certificates that ACME clients have, and have not said to have replaced.

    A later one for the same names does not tell: a client can have one for each type of key, or run on several hosts.
    """
    known = [(one.facts, one.stored.certificate) for one in versions if one.stored is not None]
    replaced = {certificate.acme_replaces for _, certificate in known}
    return {
        facts.serial
        for facts, certificate in known
        if facts.valid and certificate.acme_account and facts.serial not in replaced
    }


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Versions:
    """What storage has of each certificate. Everything raises StorageUnavailable and StorageDenied."""

    base: Base
    revoked: RevokedSerials

    async def read(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return all versions, newest first; none if there has never been such a certificate."""
        known = await self.base.storage.versions(self._key(id))
        if not known:  # or another node has just written the first one
            await self.base.storage.get_current(self._key(id))
            known = await self.base.storage.versions(self._key(id))
        return await together(partial(self._read, id), known[::-1], at_once=_AT_ONCE)

    async def read_newest(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return only the newest version, if there is any, without reading the history."""
        newest = (await self.base.storage.get(self._key(id))).version
        return [await self.read_one(id, newest)] if newest else []

    async def read_one(self, id: CertificateId, version: int) -> ReadVersion:
        """Return one version, without reading the history."""
        return await self._read(id, VersionInfo(version, self.base.clock.now(), deleted=False, destroyed=False))

    def judge(self, version: int, stored: StoredCertificate) -> ReadVersion:
        """Return a version that was read elsewhere."""
        return self._of(CertificateVersion(version=version, created=self.base.clock.now()), stored)

    def beside(self, current: ReadVersion, id: CertificateId) -> Sequence[ReadVersion]:
        """Return what else exists because of a record, as its current version says: others may be gone."""
        if current.stored is None:
            return ()
        try:
            found = others_in(current.stored)
        except ValueError as error:  # edited by hand
            _log.error(
                "the list of earlier versions in the certificate's storage record is damaged and was ignored; the "
                "server may be unable to revoke these versions. If you revoke this certificate, also look up its "
                "earlier unexpired versions at the CA and revoke them there",
                key=id.key,
                error=str(error),
            )
            return ()
        existing = []
        for one in found:
            bare = CertificateVersion(version=one.version, created=from_milliseconds(one.issued_at), destroyed=True)
            existing.append(self._of(bare, one.as_stored(id)))
        return [one for one in existing if one.facts.valid]

    async def destroyed(self, id: CertificateId) -> AbstractSet[int]:
        """Return the versions that were destroyed, as those of revoked certificates are, if Vault lets us ask."""
        with suppress(StorageDenied):
            return {one.version for one in await self.base.storage.versions(self._key(id)) if one.destroyed}
        return frozenset()

    async def destroy(self, id: CertificateId, versions: Sequence[ReadVersion]) -> None:
        """Destroy these versions if Vault lets us, except those that can't be read or are not only ours."""
        ours = [one.facts.version for one in versions if one.facts.serial and not (one.facts.destroyed or one.foreign)]
        try:
            if ours:
                await self.base.storage.destroy(self._key(id), ours)
        except StorageDenied as error:
            _log.error(
                "storage denied destroying revoked certificate versions, so their private keys remain in storage; "
                "correct the Vault policy to allow destroying secret versions",
                key=id.key,
                error=error,
            )

    async def _read(self, id: CertificateId, info: VersionInfo) -> ReadVersion:
        bare = CertificateVersion(
            version=info.version, created=info.created, deleted=info.deleted, destroyed=info.destroyed
        )
        if info.deleted or info.destroyed:
            return ReadVersion(facts=bare)
        value = (await self.base.storage.get(self._key(id), info.version)).value
        if value is None:  # deleted meanwhile
            return ReadVersion(facts=replace(bare, deleted=True))
        try:
            return self._of(bare, stored_from_json(value), foreign=bool(foreign_fields(value)))
        except ValueError as error:
            return ReadVersion(facts=replace(bare, error=f"can't be read: {error}"))

    def _of(self, bare: CertificateVersion, stored: StoredCertificate, *, foreign: bool = False) -> ReadVersion:
        try:
            facts = facts_of(bare, stored, self.base.clock.now())
        except ValueError as error:
            return ReadVersion(facts=replace(bare, error=f"can't be read: {error}"), stored=stored)
        valid = facts.valid and not self.revoked.has(facts.serial, (facts.issuer,))
        return ReadVersion(facts=replace(facts, valid=valid), stored=stored, foreign=foreign)

    def _key(self, id: CertificateId) -> str:
        return keys.certificate_key(self.base.prefix, id)
