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
_REVOKED = "revoked/"  # + serial/issuer; the value is the expiry in Unix milliseconds
_OF_CLIENTS = "revoked-client/"  # the same, for certificates of ACME clients
_AUTHORITY = "revoked-authority/"  # + serial/issuer: the authority key ID; not kept in storage
_LEAKED = "leaked/"  # + hash of a compromised key; the value is when the entry expires
_RETIRED = "retired/"  # the same, for the key of a certificate revoked in use, for any reason
_RETIRED_AFTER_EXPIRY = timedelta(days=90)  # an agent may be offline for a long time
_REMEMBERED = timedelta(days=1000)  # longer than hosts keep a key


class RevokedSerials:
    """The serial numbers of unexpired certificates that this cluster revoked. Writes raise NotLeader, NoQuorum.

    They are in the shared map. ACME clients may ask about their certificates until they expire, so the leader also
    persists those entries in storage (leader/reconciler.py). Other revoked certificates are destroyed in storage; if
    Vault denies that, they are revoked again after a restart of the whole cluster, which CAs accept.
    """

    KEPT = _LEAKED, _OF_CLIENTS, _RETIRED  # if storage is short of space, the last are dropped first

    def __init__(self, shared: SharedMap, clock: Clock) -> None:
        self._shared = shared
        self._clock = clock

    def has(self, serial: str, issuers: Iterable[str]) -> bool:
        """Return whether a certificate from one of these issuers was revoked."""
        now = milliseconds(self._clock.now())
        locations = product((_REVOKED, _OF_CLIENTS), issuers)
        return any(int(self._shared.get(f"{prefix}{serial}/{issuer}") or 0) > now for prefix, issuer in locations)

    def note(self, stored: StoredCertificate) -> None:
        """Publish to all nodes that a certificate was revoked."""
        cert_info = describe(stored.cert)
        prefix = _OF_CLIENTS if stored.certificate.acme_account else _REVOKED
        entry_key = f"{prefix}{cert_info.serial}/{stored.certificate.actual_issuer}"
        self._shared.put(entry_key, str(milliseconds(cert_info.not_after)).encode())
        authority = certificate_id(stored.cert).partition(".")[0]
        self._shared.put(f"{_AUTHORITY}{cert_info.serial}/{stored.certificate.actual_issuer}", authority.encode())

    def may_be_signed_by(self, serial: str, issuer: str, authority: str) -> bool:
        """Return False if a revoked certificate is known to have another authority key identifier (base64url)."""
        recorded_authority = self._shared.get(f"{_AUTHORITY}{serial}/{issuer}")
        return not recorded_authority or recorded_authority == authority.encode()

    def check_key(self, csr: str) -> None:
        """Raise InvalidRequest if the CSR uses the key of a certificate that was revoked because the key leaked."""
        if csr and self._shared.get(_place_of(spki(read_csr(parse_csr(csr).der)))) is not None:
            problem = (
                "the CSR uses the key of a certificate that was revoked for keyCompromise, or by the holder of the key"
            )
            raise InvalidRequest(
                f"invalid 'csr' parameter: {problem}: create another key and send a new CSR for it", "csr"
            )

    def has_leaked_key(self, stored: StoredCertificate) -> bool:
        """Return True if any certificate with the same key was revoked because the key leaked. Raises ValueError."""
        return self._shared.get(_place_of(spki(x509.load_pem_x509_certificate(stored.cert.encode())))) is not None

    def note_leaked(self, stored: StoredCertificate) -> None:
        """Publish to all nodes that the private key of a certificate is compromised."""
        until = milliseconds(self._clock.now() + _REMEMBERED)
        self._shared.put(_place_of(spki(x509.load_pem_x509_certificate(stored.cert.encode()))), str(until).encode())

    def retire_key(self, stored: StoredCertificate) -> None:
        """Publish to all nodes that agents should not reuse the key of a revoked certificate."""
        leaf = x509.load_pem_x509_certificate(stored.cert.encode())
        until = milliseconds(leaf.not_valid_after_utc + _RETIRED_AFTER_EXPIRY)
        self._shared.put(_place_of(spki(leaf), _RETIRED), str(until).encode())

    def refuse_retired_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with a key that `retire_key` has recorded."""
        if csr and self._shared.get(_place_of(spki(read_csr(parse_csr(csr).der)), _RETIRED)) is not None:
            problem = "the CSR uses the key of a certificate that was revoked"
            raise InvalidRequest(
                f"invalid 'csr' parameter: {problem}: create another key and send a new CSR for it", "csr"
            )

    def forget_expired(self) -> None:
        """Remove the entries that have expired, and those that only earlier releases used."""
        now = milliseconds(self._clock.passed())
        entries = [entry for prefix in (_REVOKED, *self.KEPT) for entry in self._shared.items(prefix)]
        for key, until in entries:
            if int(until) <= now:
                self._shared.remove(key)
        for key, _ in list(self._shared.items(_AUTHORITY)):
            serial_and_issuer = key.removeprefix(_AUTHORITY)
            if not any(self._shared.get(prefix + serial_and_issuer) for prefix in (_REVOKED, _OF_CLIENTS)):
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
    """Return a version with the details of its certificate. Raises ValueError if it has no certificate."""
    cert_info = describe(stored.cert)
    return replace(
        bare,
        valid=cert_info.not_after > now and not stored.certificate.revoked_at,
        serial=cert_info.serial,
        fingerprint=stored.certificate.fingerprint,
        issuer=stored.certificate.actual_issuer,
        key=cert_info.encryption,
        not_before=cert_info.not_before,
        not_after=cert_info.not_after,
    )


def distinct(versions: Iterable[CertificateVersion]) -> Sequence[CertificateVersion]:
    """Return one version for each valid serial number. Changing labels adds a version with the same serial."""
    return list({version.serial: version for version in versions if version.valid}.values())


@attrs.frozen(kw_only=True)
class ReadVersion:
    """A certificate version together with its stored content.

    `has_foreign_fields` means that another program also keeps data in the secret. `has_copy` means that a copy is kept
    for revocation (see revocation.py), and `reason` is the revocation reason of that copy.
    """

    facts: CertificateVersion
    stored: StoredCertificate | None = None  # None if it can't be read
    foreign: bool = False
    copied: bool = False
    reason: int | None = None


def may_be_in_use(versions: Sequence[ReadVersion]) -> set[str]:
    """Return the serial numbers of valid certificates that ACME clients hold and have not reported as replaced.

    A later certificate for the same names proves nothing: a client can have one for each key type, or run on several
    hosts.
    """
    readable = [(version.facts, version.stored.certificate) for version in versions if version.stored is not None]
    replaced = {certificate.acme_replaces for _, certificate in readable}
    return {
        info.serial
        for info, certificate in readable
        if info.valid and certificate.acme_account and info.serial not in replaced
    }


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Versions:
    """Reads and destroys the stored versions of certificates. Methods raise StorageUnavailable and StorageDenied."""

    base: Base
    revoked: RevokedSerials

    async def read(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return all versions, newest first; none if there has never been such a certificate."""
        history = await self.base.storage.versions(self._key(id))
        if not history:  # another node may have just written the first version
            await self.base.storage.get_current(self._key(id))
            history = await self.base.storage.versions(self._key(id))
        return await together(partial(self._read, id), history[::-1], at_once=_AT_ONCE)

    async def read_newest(self, id: CertificateId) -> Sequence[ReadVersion]:
        """Return only the newest version, if there is any, without reading the history."""
        newest = (await self.base.storage.get(self._key(id))).version
        return [await self.read_one(id, newest)] if newest else []

    async def read_one(self, id: CertificateId, version: int) -> ReadVersion:
        """Return one version, without reading the history."""
        return await self._read(id, VersionInfo(version, self.base.clock.now(), deleted=False, destroyed=False))

    def judge(self, version: int, stored: StoredCertificate) -> ReadVersion:
        """Return the LoadedVersion for a record that the caller has already read."""
        return self._of(CertificateVersion(version=version, created=self.base.clock.now()), stored)

    def beside(self, current: ReadVersion, id: CertificateId) -> Sequence[ReadVersion]:
        """Return the other valid certificates listed in a record's current version. Their versions may be gone."""
        if current.stored is None:
            return ()
        try:
            other_certificates = others_in(current.stored)
        except ValueError as error:  # edited manually
            _log.error(
                "the list of earlier versions in the certificate's storage record is damaged and was ignored; the "
                "server may be unable to revoke these versions. If you revoke this certificate, also look up its "
                "earlier unexpired versions at the CA and revoke them there",
                key=id.key,
                error=str(error),
            )
            return ()
        versions = []
        for other in other_certificates:
            info = CertificateVersion(version=other.version, created=from_milliseconds(other.issued_at), destroyed=True)
            versions.append(self._of(info, other.as_stored(id)))
        return [version for version in versions if version.facts.valid]

    async def destroyed(self, id: CertificateId) -> AbstractSet[int]:
        """Return the numbers of the destroyed (e.g. revoked) versions; none if Vault denies reading the history."""
        with suppress(StorageDenied):
            return {info.version for info in await self.base.storage.versions(self._key(id)) if info.destroyed}
        return frozenset()

    async def destroy(self, id: CertificateId, versions: Sequence[ReadVersion]) -> None:
        """Destroy these versions if Vault allows it, except unreadable versions and those with foreign fields."""
        version_numbers = [
            version.facts.version
            for version in versions
            if version.facts.serial and not (version.facts.destroyed or version.foreign)
        ]
        try:
            if version_numbers:
                await self.base.storage.destroy(self._key(id), version_numbers)
        except StorageDenied as error:
            _log.error(
                "storage denied destroying revoked certificate versions, so their private keys remain in storage; "
                "correct the Vault policy to allow destroying secret versions",
                key=id.key,
                error=error,
            )

    async def _read(self, id: CertificateId, info: VersionInfo) -> ReadVersion:
        version = CertificateVersion(
            version=info.version, created=info.created, deleted=info.deleted, destroyed=info.destroyed
        )
        if info.deleted or info.destroyed:
            return ReadVersion(facts=version)
        value = (await self.base.storage.get(self._key(id), info.version)).value
        if value is None:  # deleted meanwhile
            return ReadVersion(facts=replace(version, deleted=True))
        try:
            return self._of(version, stored_from_json(value), foreign=bool(foreign_fields(value)))
        except ValueError as error:
            return ReadVersion(facts=replace(version, error=f"can't be read: {error}"))

    def _of(self, bare: CertificateVersion, stored: StoredCertificate, *, foreign: bool = False) -> ReadVersion:
        try:
            info = facts_of(bare, stored, self.base.clock.now())
        except ValueError as error:
            return ReadVersion(facts=replace(bare, error=f"can't be read: {error}"), stored=stored)
        valid = info.valid and not self.revoked.has(info.serial, (info.issuer,))
        return ReadVersion(facts=replace(info, valid=valid), stored=stored, foreign=foreign)

    def _key(self, id: CertificateId) -> str:
        return keys.certificate_key(self.base.prefix, id)
