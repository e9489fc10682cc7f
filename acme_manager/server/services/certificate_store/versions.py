"""The versions of a certificate in storage, and which of them are still valid at their CA."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial

import attrs
import msgspec
import structlog
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, NewKeyRequired, StorageDenied, Unavailable
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.common.ports.storage import SecretVersionInfo
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    list_unknown_secret_fields,
    stored_certificate_from_json,
)
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.disclosure import KeyStatus, derive_key_identifier, hash_public_key
from acme_manager.domain.certificates.issued import parse_stored_previous_certificates
from acme_manager.domain.certificates.keys import (
    compute_ari_certificate_id,
    encode_public_key_info,
    extract_leaf_public_key,
    parse_csr,
    parse_leaf_certificate,
)
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.domain.versions.model import COMPROMISED_KEY_REASON
from acme_manager.server.services.certificate_store.revocation_facts import (
    COMPROMISED_KEYS,
    NEVER_EXPIRES,
    RETIRED_KEYS,
    REVOKED_CLIENT_SERIALS,
    REVOKED_SERIALS,
    RevocationNotStored,
)
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind
from acme_manager.server.services.state.serials import AUTHORITY_PREFIX, REVOKED_CLIENT_PREFIX, REVOKED_PREFIX

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_READS = 4
_UNTRUSTED_PREFIX = "untrusted/"  # like REVOKED_PREFIX, for rejected chains; not kept in storage
_LEAKED_VERSION_PREFIX = "leaked-version/"  # + serial/certificate ID; the value is the expiry; not kept in storage
_RETIRED_KEY_RETENTION_AFTER_EXPIRY = timedelta(days=90)  # an agent may be offline for a long time


class RevocationLookup:
    """Looks up in the shared map which versions of certificates are untrusted or have a compromised key."""

    def __init__(self, shared: SharedMap) -> None:
        self._shared = shared

    def is_untrusted(self, serial: str, issuers: Iterable[str]) -> bool:
        """Return whether clients reject the chain of a certificate, for example because its root is retired."""
        return any(self._shared.get(f"{_UNTRUSTED_PREFIX}{serial}/{issuer}") for issuer in issuers)

    @contextmanager
    def watch_changes(self, listener: Callable[[str, str], None]) -> Iterator[None]:
        """Call `listener` with the serial number and issuer of each changed revocation or chain result."""

        def on_map_change(map_key: str, _value: bytes | None) -> None:
            _, serial, issuer = map_key.split("/", 2)
            listener(serial, issuer)

        with (
            self._shared.watch(REVOKED_PREFIX, on_map_change),
            self._shared.watch(REVOKED_CLIENT_PREFIX, on_map_change),
            self._shared.watch(_UNTRUSTED_PREFIX, on_map_change),
        ):
            yield

    def is_leaked_version(self, certificate: Certificate, serial: str) -> bool:
        """Return True if `record_leaked_version` has recorded this serial number for the certificate."""
        return self._shared.get(f"{_LEAKED_VERSION_PREFIX}{serial}/{certificate.key}") is not None

    @contextmanager
    def watch_leaked_versions(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the serial number of each leaked version that is recorded or removed."""
        with self._shared.watch(_LEAKED_VERSION_PREFIX, lambda map_key, _value: listener(map_key.split("/")[1])):
            yield


class RevokedSerials(RevocationLookup):
    """Records revocations and the keys that must not be used again. Writes raise NotLeader, NoQuorum.

    A revocation is kept until the certificate expires: an ACME client may ask about it, and a host may serve it.
    """

    def __init__(self, deps: NodeDeps) -> None:
        super().__init__(deps.ring)
        self._clock = deps.clock
        self._state = deps.state
        self._serials = deps.collections.open(REVOKED_SERIALS)
        self._client_serials = deps.collections.open(REVOKED_CLIENT_SERIALS)
        self._compromised_keys = deps.collections.open(COMPROMISED_KEYS)
        self._retired_keys = deps.collections.open(RETIRED_KEYS)

    @asynccontextmanager
    async def store_facts(self) -> AsyncIterator[WriteBatch]:
        """Wait until storage has the block's facts, and all earlier facts of their kinds. Raises RevocationNotStored.

        Earlier facts count because the caller may go on to destroy the versions that an earlier attempt has revoked.
        """
        try:
            async with write_batch() as batch:
                yield batch
                for facts in batch.changed_keys:
                    batch.include_unsaved(facts)
        except (Unavailable, Conflict) as error:
            reason = error.__cause__ or error
            raise RevocationNotStored(
                f"the record of a revoked certificate or compromised key could not be stored: {reason}. Try again "
                "once storage accepts the record"
            ) from error

    async def wait_until_stored(self) -> None:
        """Wait until storage has the facts whose writes have failed. Raises OutcomeUnknown."""
        async with write_batch() as batch:
            for facts in (self._compromised_keys, self._retired_keys, self._serials, self._client_serials):
                batch.include_unsaved(facts)

    def record_chain_result(self, certificate: Certificate, *, is_untrusted: bool) -> None:
        """Publish to all nodes whether clients reject the chain of one version. The result outlasts a renewal."""
        entry_key = f"{_UNTRUSTED_PREFIX}{certificate.serial_number}/{certificate.actual_issuer}"
        if is_untrusted == (self._shared.get(entry_key) is not None):
            return
        validity = get_validity_period(certificate)
        if not is_untrusted:
            self._shared.remove(entry_key)
        elif validity is not None and validity.end > self._clock.now():
            self._shared.put(entry_key, str(to_unix_milliseconds(validity.end)).encode())

    def record_revocation(self, batch: WriteBatch, stored: StoredCertificate) -> None:
        """Publish to all nodes that a certificate was revoked."""
        cert_info = parse_leaf_certificate(stored.cert)
        serials = self._client_serials if stored.certificate.renewer is Renewer.CLIENT else self._serials
        batch.put(
            serials, f"{cert_info.serial}/{stored.certificate.actual_issuer}", to_unix_milliseconds(cert_info.not_after)
        )
        authority = compute_ari_certificate_id(stored.cert).partition(".")[0]
        self._shared.put(f"{AUTHORITY_PREFIX}{cert_info.serial}/{stored.certificate.actual_issuer}", authority.encode())

    def record_serial(self, batch: WriteBatch, serial: str, issuer: str, until: datetime) -> None:
        """Publish to all nodes that a CA's CRL lists a serial number."""
        batch.put(self._serials, f"{serial}/{issuer}", to_unix_milliseconds(until))

    def get_key_status(self, key_hash: str, holder: Certificate | None = None) -> KeyStatus:
        """Return whether the key with this result of `hash_public_key` is compromised. No other code decides that.

        `holder` is a current certificate with this key. Reports about the holder count before the key is recorded,
        which may happen only at the revocation.
        """
        if self._compromised_keys.table.get(key_hash) is not None:
            return KeyStatus.COMPROMISED
        if holder is not None and (self._state.is_key_disclosed(holder) or self._is_reported_by_directive(holder)):
            return KeyStatus.COMPROMISED
        return KeyStatus.UNKNOWN if self._compromised_keys.is_unreadable(key_hash) else KeyStatus.NOT_REPORTED

    def _is_reported_by_directive(self, holder: Certificate) -> bool:
        if self._state.directives.get_requirements(holder).revoke is not RevocationReason.keyCompromise:
            return False
        return not (holder.csr and any(directive.same_key for directive in self._state.directives.open))

    def reject_leaked_key(self, csr: str, certificate_key: str) -> None:
        """Raise InvalidRequest if a certificate may not get a CSR's key, before a request is queued or approved."""
        if not csr:
            return
        key_hash = hash_public_key(parse_csr(csr).public_key_info)
        current = self._state.certificates.get(certificate_key)
        holder = current if current is not None and derive_key_identifier(current) == key_hash else None
        if self.get_key_status(key_hash, holder) is KeyStatus.COMPROMISED:
            raise NewKeyRequired(f"invalid 'csr' parameter: {COMPROMISED_KEY_REASON}")
        if holder is None:
            self.require_known_key_status(key_hash, "csr")

    def require_known_key_status(self, key_hash: str, field: str) -> None:
        """Raise InvalidRequest if a new key that a caller supplies can't be checked."""
        if self.get_key_status(key_hash) is KeyStatus.UNKNOWN:
            raise InvalidRequest(
                "the key can't be checked, because a record of compromised keys is unreadable. Keep the certificate's "
                "current key, let the server generate the key, or repair the record that the "
                "alert names (needs administrator rights)",
                field,
            )

    def has_leaked_key(self, stored: StoredCertificate) -> bool:
        """Return True if the key of a version is recorded as compromised. Raises ValueError."""
        return self.get_key_status(hash_public_key(extract_leaf_public_key(stored.cert))) is KeyStatus.COMPROMISED

    def has_any_leaked_key(self) -> bool:
        """Return True if at least one key is recorded as compromised."""
        return len(self._compromised_keys.table) > 0

    def record_leaked_key(self, batch: WriteBatch, stored: StoredCertificate) -> None:
        """Publish to all nodes that the private key of a certificate is compromised."""
        self.record_leaked_key_hash(batch, hash_public_key(extract_leaf_public_key(stored.cert)))

    def record_leaked_key_hash(self, batch: WriteBatch, key_hash: str) -> None:
        """Publish to all nodes that the key with this result of `hash_public_key` is compromised."""
        batch.put(self._compromised_keys, key_hash, NEVER_EXPIRES)

    def record_leaked_version(self, certificate: Certificate, version: CertificateVersion) -> None:
        """Publish to all nodes that an unexpired version has a compromised key.

        The entry names the certificate, because an import can have the serial number of another owner's certificate.
        """
        if version.not_after is None or version.not_after <= self._clock.now():
            return
        if not self.is_leaked_version(certificate, version.serial):
            expiry = str(to_unix_milliseconds(version.not_after)).encode()
            self._shared.put(f"{_LEAKED_VERSION_PREFIX}{version.serial}/{certificate.key}", expiry)

    def retire_key(self, batch: WriteBatch, stored: StoredCertificate) -> None:
        """Publish to all nodes that agents should not reuse the key of a revoked certificate."""
        leaf = x509.load_pem_x509_certificate(stored.cert.encode())
        until = to_unix_milliseconds(leaf.not_valid_after_utc + _RETIRED_KEY_RETENTION_AFTER_EXPIRY)
        batch.put(self._retired_keys, hash_public_key(encode_public_key_info(leaf)), until)

    def reject_retired_key(self, csr: str) -> None:
        """Raise InvalidRequest for a CSR with a key that `retire_key` has recorded."""
        if csr and self._retired_keys.table.get(hash_public_key(parse_csr(csr).public_key_info)) is not None:
            problem = "the CSR uses the key of a certificate that was revoked"
            raise NewKeyRequired(f"invalid 'csr' parameter: {problem}: create another key and send a new CSR for it")

    def remove_expired_entries(self) -> None:
        """Remove the expired entries that are only in the shared map."""
        now = to_unix_milliseconds(self._clock.certainly_passed_time())
        entries = [
            entry for prefix in (_UNTRUSTED_PREFIX, _LEAKED_VERSION_PREFIX) for entry in self._shared.items(prefix)
        ]
        for key, until in entries:
            if int(until) <= now:
                self._shared.remove(key)
        for key, _ in list(self._shared.items(AUTHORITY_PREFIX)):
            serial_and_issuer = key.removeprefix(AUTHORITY_PREFIX)
            if not any(
                self._shared.get(prefix + serial_and_issuer) for prefix in (REVOKED_PREFIX, REVOKED_CLIENT_PREFIX)
            ):
                self._shared.remove(key)


class CertificateVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One stored version of a certificate.

    A version that is deleted, destroyed or unreadable has certificate details only while another record lists them.
    `error` says why a version is unreadable.

    - `issuer`: the issuer that issued this version.
    - `fingerprint`: the same value as `fingerprint` in the certificate's metadata.
    - `key`: the key type, such as `ECDSA-256`.
    - `valid`: true until the version expires or this server revokes it.
    - `revoked`: true if this server is known to have revoked the version. That may be unknown for a destroyed version.
    - `revocation_unknown`: for a `valid` version, why the server would not notice a revocation by the CA.
    - `unrevoked`: why a requested revocation has not succeeded. The server retries, unless the CA has refused.
    """

    version: int
    created: datetime
    deleted: bool = False
    destroyed: bool = False
    valid: bool = False
    revoked: bool = False
    serial: str = ""
    fingerprint: str = ""
    issuer: str = ""
    key: str = ""
    not_before: datetime | None = None
    not_after: datetime | None = None
    error: str = ""
    unrevoked: str = ""
    revocation_unknown: str = ""


def with_certificate_details(
    version: CertificateVersion, stored: StoredCertificate, now: datetime
) -> CertificateVersion:
    """Return a version with the details of its certificate. Raises ValueError if it has no certificate."""
    cert_info = parse_leaf_certificate(stored.cert)
    return replace(
        version,
        valid=cert_info.not_after > now,
        serial=cert_info.serial,
        fingerprint=stored.certificate.fingerprint,
        issuer=stored.certificate.actual_issuer,
        key=cert_info.encryption,
        not_before=cert_info.not_before,
        not_after=cert_info.not_after,
    )


def distinct_valid_versions(versions: Iterable[CertificateVersion]) -> Sequence[CertificateVersion]:
    """Return one version for each valid serial number. Changing labels adds a version with the same serial."""
    return list({version.serial: version for version in versions if version.valid}.values())


@attrs.frozen(kw_only=True)
class LoadedVersion:
    """A certificate version together with its stored content.

    `has_foreign_fields` means that another program also keeps data in the secret. `has_copy` means that a copy is kept
    for revocation (see revocation/unrevoked.py).
    """

    info: CertificateVersion
    stored: StoredCertificate | None = None  # None if it can't be read
    has_foreign_fields: bool = False
    has_copy: bool = False
    is_predecessor: bool = False  # belongs to a deleted certificate whose ID another certificate has taken


def serials_in_use_by_acme_clients(versions: Sequence[LoadedVersion]) -> set[str]:
    """Return the serial numbers of valid certificates that ACME clients hold and have not reported as replaced.

    A later certificate for the same names proves nothing: a client can have one for each key type, or run on several
    hosts.
    """
    readable = [(version.info, version.stored.certificate) for version in versions if version.stored is not None]
    replaced = {certificate.acme_replaces for _, certificate in readable}
    return {
        info.serial
        for info, certificate in readable
        if info.valid and certificate.renewer is Renewer.CLIENT and info.serial not in replaced
    }


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateVersionStore:
    """Reads and destroys the stored versions of certificates. Methods raise StorageUnavailable and StorageDenied."""

    deps: NodeDeps
    revoked: RevokedSerials

    async def read_all_versions(self, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return all versions, newest first; none if there has never been such a certificate."""
        history = await self.deps.storage.list_versions(self._storage_key(id))
        if not history:  # another node may have just written the first version
            await self.deps.storage.get_consistent(self._storage_key(id))
            history = await self.deps.storage.list_versions(self._storage_key(id))
        return await map_concurrently(
            partial(self._load_version, id), history[::-1], max_concurrency=_MAX_CONCURRENT_READS
        )

    async def read_newest(self, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return only the newest version, if there is any, without reading the history."""
        newest = (await self.deps.storage.get(self._storage_key(id))).version
        return [await self.read_version(id, newest)] if newest else []

    async def read_version(self, id: CertificateId, version: int) -> LoadedVersion:
        """Return one version, without reading the history."""
        return await self._load_version(
            id, SecretVersionInfo(version, self.deps.clock.now(), deleted=False, destroyed=False)
        )

    def wrap_stored_version(self, version: int, stored: StoredCertificate) -> LoadedVersion:
        """Return the LoadedVersion for a record that the caller has already read."""
        return self._build_loaded_version(CertificateVersion(version=version, created=self.deps.clock.now()), stored)

    def list_other_valid_certificates(self, current: LoadedVersion, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return the other valid certificates listed in a record's current version. Their versions may be gone."""
        return [version for version in self.list_other_certificates(current, id) if version.info.valid]

    def select_client_versions(self, versions: Iterable[LoadedVersion]) -> Sequence[CertificateVersion]:
        """Return the unexpired and unrevoked versions that are client certificates of a private CA."""
        return [
            version.info
            for version in versions
            if version.info.valid
            and version.stored is not None
            and self.deps.issuers.is_private_client_certificate(version.stored)
            and not self.deps.state.serials.look_up(version.stored.certificate).is_revoked
        ]

    def list_other_certificates(self, current: LoadedVersion, id: CertificateId) -> Sequence[LoadedVersion]:
        """Return the other certificates that were valid when a record's current version was written."""
        if current.stored is None:
            return ()
        try:
            other_certificates = parse_stored_previous_certificates(current.stored)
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
            info = CertificateVersion(
                version=other.version, created=from_unix_milliseconds(other.issued_at), destroyed=True
            )
            stored = other.to_stored_certificate(id, current.stored.certificate.uid)
            versions.append(self._build_loaded_version(info, stored))
        return versions

    async def list_destroyed_versions(self, id: CertificateId) -> AbstractSet[int]:
        """Return the numbers of the destroyed (e.g. revoked) versions; none if Vault denies reading the history."""
        with suppress(StorageDenied):
            return {
                info.version for info in await self.deps.storage.list_versions(self._storage_key(id)) if info.destroyed
            }
        return frozenset()

    async def destroy_versions(self, id: CertificateId, versions: Sequence[LoadedVersion]) -> None:
        """Destroy these versions if Vault allows it, except unreadable versions and those with foreign fields."""
        version_numbers = [
            version.info.version
            for version in versions
            if version.info.serial and not (version.info.destroyed or version.has_foreign_fields)
        ]
        try:
            if version_numbers:
                await self.deps.storage.destroy_versions(self._storage_key(id), version_numbers)
        except StorageDenied as error:
            _log.error(
                "storage denied destroying revoked certificate versions, so their private keys remain in storage; "
                "correct the Vault policy to allow destroying secret versions",
                key=id.key,
                error=error,
                alerted_as="undestroyed_keys",
            )
            await self.deps.follow_ups.record(
                FollowUpKind.UNDESTROYED_KEYS, self._storage_key(id), "Storage denied destroying revoked versions"
            )

    async def _load_version(self, id: CertificateId, info: SecretVersionInfo) -> LoadedVersion:
        version = CertificateVersion(
            version=info.version, created=info.created, deleted=info.deleted, destroyed=info.destroyed
        )
        if info.deleted or info.destroyed:
            return LoadedVersion(info=version)
        value = (await self.deps.storage.get(self._storage_key(id), info.version)).value
        if value is None:  # deleted meanwhile
            return LoadedVersion(info=replace(version, deleted=True))
        try:
            return self._build_loaded_version(
                version, stored_certificate_from_json(value), has_foreign_fields=bool(list_unknown_secret_fields(value))
            )
        except ValueError as error:
            return LoadedVersion(info=replace(version, error=f"can't be read: {error}"))

    def _build_loaded_version(
        self, version: CertificateVersion, stored: StoredCertificate, *, has_foreign_fields: bool = False
    ) -> LoadedVersion:
        try:
            info = with_certificate_details(version, stored, self.deps.clock.now())
        except ValueError as error:
            return LoadedVersion(info=replace(version, error=f"can't be read: {error}"), stored=stored)
        metadata = replace(stored.certificate, serial=info.serial)  # the metadata may lack the serial number
        # A renewal drops revoked versions from the record, after which no CRL check could store their revocation.
        is_revoked = self.deps.state.serials.look_up(metadata, stored_only=True).is_revoked
        info = replace(info, valid=info.valid and not is_revoked, revoked=is_revoked)
        return LoadedVersion(info=info, stored=stored, has_foreign_fields=has_foreign_fields)

    def _storage_key(self, id: CertificateId) -> str:
        return keys.build_certificate_path(self.deps.certificate_prefix, id)
