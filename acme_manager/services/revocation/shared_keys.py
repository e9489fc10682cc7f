"""Finds the valid certificates that have the same key as a certificate that is being revoked."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from datetime import datetime

import attrs
import msgspec
from cryptography import x509

from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.services.certificate_store.versions import CertificateVersionStore
from acme_manager.services.revocation.copies import REVOCATION_COPIES
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import map_concurrently

_MAX_CONCURRENT_READS = 4


class _KeyUse(msgspec.Struct, frozen=True, kw_only=True):
    """An issued certificate, and the hash of its public key."""

    key_hash: bytes
    serial: str
    issuer: str
    not_after: datetime


def _describe_key_use(stored: StoredCertificate) -> _KeyUse:
    """Return the key and the identity of a certificate. Raises ValueError."""
    leaf = x509.load_pem_x509_certificate(stored.cert.encode())
    return _KeyUse(
        key_hash=hashlib.sha256(encode_public_key_info(leaf)).digest(),
        serial=f"{leaf.serial_number:x}",
        issuer=stored.certificate.actual_issuer,
        not_after=leaf.not_valid_after_utc,
    )


def _have_same_key(first: StoredCertificate, second: StoredCertificate) -> bool:
    """Return whether two certificates are for the same key. Raises ValueError."""
    return _describe_key_use(first).key_hash == _describe_key_use(second).key_hash


@attrs.define(kw_only=True, eq=False, repr=False)
class SharedKeyFinder:
    """Compares keys on the leader. Methods raise StorageUnavailable and StorageDenied."""

    deps: NodeDeps
    versions: CertificateVersionStore
    # By the certificate's key, with the fingerprint that was current when storage was read.
    _uses_by_record: dict[str, tuple[str, Sequence[_KeyUse]]] = attrs.field(factory=dict, init=False)
    _uses_by_copy_key: dict[str, Sequence[_KeyUse]] = attrs.field(factory=dict, init=False)

    async def is_key_of_valid_successor(self, stored: StoredCertificate) -> bool:
        """Return True if `stored` is an earlier version, and the valid current version has the same key."""
        current = self.deps.state.certificates.get(stored.certificate.key)
        if current is not None and current.fingerprint == stored.certificate.fingerprint:
            return False
        return any(
            newest.stored is not None
            and newest.info.valid
            and newest.stored.cert != stored.cert
            and _have_same_key(newest.stored, stored)
            for newest in await self.versions.read_newest(stored.certificate.id)
        )

    async def is_key_shared(self, stored: StoredCertificate) -> bool:
        """Return True if another valid certificate has the same key: any version of any owner, even if it is deleted.

        Anybody who has downloaded a key can send a CSR for it, so the first call reads every record. Later calls, and
        calls after a cancellation, read only what has changed.
        """
        self.deps.state.require_loaded()
        own_use = _describe_key_use(stored)
        passed_time = self.deps.clock.certainly_passed_time()
        return any(
            use.key_hash == own_use.key_hash
            and use.serial != own_use.serial
            and use.not_after > passed_time
            and not self.deps.state.serials.look_up(use.serial, [use.issuer]).is_revoked
            for use in [*await self._list_uses_in_records(), *await self._list_uses_in_copies()]
        )

    async def _list_uses_in_records(self) -> Iterable[_KeyUse]:
        cache = self._uses_by_record
        certificates = self.deps.state.certificates
        changed = [
            certificate
            async for certificate in certificates.iter_records_cooperatively()
            if certificate.key not in cache or cache[certificate.key][0] != certificate.fingerprint
        ]
        await map_concurrently(self._read_record, changed, max_concurrency=_MAX_CONCURRENT_READS)
        for key in [key for key in cache if certificates.get(key) is None]:
            del cache[key]
        return [use for _, uses in cache.values() for use in uses]

    async def _read_record(self, certificate: Certificate) -> None:
        versions = [*await self.versions.read_newest(certificate.id)]
        if versions and versions[0].stored is not None and versions[0].stored.issued:
            versions += self.versions.list_other_valid_certificates(versions[0], certificate.id)
        elif versions and versions[0].info.version > 1:  # earlier releases don't list the other valid versions
            versions = [*await self.versions.read_all_versions(certificate.id)]
        uses = [_describe_key_use(version.stored) for version in versions if version.stored and version.info.serial]
        self._uses_by_record[certificate.key] = certificate.fingerprint, uses

    async def _list_uses_in_copies(self) -> Iterable[_KeyUse]:
        cache = self._uses_by_copy_key
        copies = self.deps.collections.open(REVOCATION_COPIES).stored

        async def read_copy(key: str) -> None:
            copy = await copies.read_or_skip(key)
            if copy is not None:
                cache[key] = [_describe_key_use(copy.stored)]

        copy_keys = set(await copies.list_names())
        await map_concurrently(read_copy, sorted(copy_keys - cache.keys()), max_concurrency=_MAX_CONCURRENT_READS)
        for key in cache.keys() - copy_keys:
            del cache[key]
        return [use for uses in cache.values() for use in uses]
