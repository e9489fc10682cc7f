"""Finds the valid certificates that have the same key."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from datetime import datetime

import attrs
import msgspec
import trio
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import (
    certificates_have_same_key,
    encode_public_key_info,
    load_der_csr,
    parse_csr,
)
from acme_manager.domain.refs import Ref
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore
from acme_manager.server.services.revocation.copies import REVOCATION_COPIES
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_READS = 4


class _KeyUse(msgspec.Struct, frozen=True, kw_only=True):
    """An issued certificate, and the hash of its public key."""

    key_hash: str
    serial: str
    issuer: str
    not_after: datetime


def _describe_key_use(stored: StoredCertificate) -> _KeyUse:
    """Return the key and the identity of a certificate. Raises ValueError."""
    leaf = x509.load_pem_x509_certificate(stored.cert.encode())
    return _KeyUse(
        key_hash=hash_public_key(encode_public_key_info(leaf)),
        serial=f"{leaf.serial_number:x}",
        issuer=stored.certificate.actual_issuer,
        not_after=leaf.not_valid_after_utc,
    )


@attrs.define(kw_only=True, eq=False, repr=False)
class SharedKeyFinder:
    """Compares keys on any node. Methods raise StorageUnavailable and StorageDenied."""

    deps: NodeDeps
    versions: CertificateVersionStore
    # By the certificate's key, with the fingerprint that was current when storage was read.
    _uses_by_record: dict[str, tuple[str, Sequence[_KeyUse]]] = attrs.field(factory=dict, init=False)
    _uses_by_copy_key: dict[str, tuple[Ref, _KeyUse]] = attrs.field(factory=dict, init=False)
    _key_hash_by_fingerprint: dict[str, str] = attrs.field(factory=dict, init=False)

    async def hash_current_key(self, certificate: Certificate) -> str:
        """Return the hash of the current public key; empty if it is unreadable. A CSR needs no storage request."""
        if len(self._key_hash_by_fingerprint) > 2 * len(self.deps.state.certificates):  # most entries are outdated
            self._key_hash_by_fingerprint = {}
        hashes = self._key_hash_by_fingerprint
        if certificate.fingerprint not in hashes:
            hashes[certificate.fingerprint] = await self._read_key_hash(certificate)
        return hashes[certificate.fingerprint]

    async def _read_key_hash(self, certificate: Certificate) -> str:
        await trio.lowlevel.checkpoint()
        with suppress(InvalidRequest, ValueError, UnsupportedAlgorithm):  # another program has written the record
            if certificate.csr:
                return hash_public_key(encode_public_key_info(load_der_csr(parse_csr(certificate.csr).der)))
            for newest in await self.versions.read_newest(certificate.id):
                if newest.stored is not None:
                    return _describe_key_use(newest.stored).key_hash
        return ""

    async def list_keys_in_use(self, certificate: Certificate) -> set[str]:
        """Return the key hashes of the current version, which a renewal can reuse, and of all other valid versions.

        The result is empty if the record is unreadable, or has changed meanwhile. Also raises ValueError.
        """
        await trio.lowlevel.checkpoint()
        if not self._is_cached(certificate):
            await self._read_record(certificate)
        if not self._is_cached(certificate):
            return set()
        _, uses = self._uses_by_record[certificate.key]
        return {use.key_hash for use in uses if use is uses[0] or self._is_valid(use)}

    async def find_valid_copies(self, key_hashes: Container[str]) -> list[Ref]:
        """Return the certificates that have a valid deleted version with one of these keys. Also raises ValueError."""
        copies = await self._list_uses_in_copies()
        return [ref for ref, use in copies if use.key_hash in key_hashes and self._is_valid(use)]

    async def is_key_of_valid_successor(self, stored: StoredCertificate) -> bool:
        """Return True if `stored` is an earlier version, and the valid current version has the same key."""
        current = self.deps.state.certificates.get(stored.certificate.key)
        if current is not None and current.fingerprint == stored.certificate.fingerprint:
            return False
        return any(
            newest.stored is not None
            and newest.info.valid
            and newest.stored.cert != stored.cert
            and certificates_have_same_key(newest.stored.cert, stored.cert)
            for newest in await self.versions.read_newest(stored.certificate.id)
        )

    async def is_key_shared(self, stored: StoredCertificate) -> bool:
        """Return True if another valid certificate has the same key: any version of any owner, even if it is deleted.

        Anybody who has downloaded a key can send a CSR for it, so the first call reads every record. Later calls, and
        calls after a cancellation, read only what has changed.
        """
        self.deps.state.require_loaded()
        own_use = _describe_key_use(stored)
        uses = [*await self._list_uses_in_records()]
        uses += [use for _, use in await self._list_uses_in_copies()]
        return any(
            use.key_hash == own_use.key_hash and use.serial != own_use.serial and self._is_valid(use) for use in uses
        )

    def _is_valid(self, use: _KeyUse) -> bool:
        return (
            use.not_after > self.deps.clock.certainly_passed_time()
            and not self.deps.state.serials.look_up(use.serial, [use.issuer]).is_revoked
        )

    def _is_cached(self, certificate: Certificate) -> bool:
        cached = self._uses_by_record.get(certificate.key)
        return cached is not None and cached[0] == certificate.fingerprint

    async def _list_uses_in_records(self) -> Iterable[_KeyUse]:
        cache = self._uses_by_record
        certificates = self.deps.state.certificates
        changed = [
            certificate
            async for certificate in certificates.iter_records_cooperatively()
            if not self._is_cached(certificate)
        ]
        await map_concurrently(self._read_record, changed, max_concurrency=_MAX_CONCURRENT_READS)
        for key in [key for key in cache if certificates.get(key) is None]:
            del cache[key]
        return [use for _, uses in cache.values() for use in uses]

    async def _read_record(self, certificate: Certificate) -> None:
        versions = [*await self.versions.read_newest(certificate.id)]
        if versions and versions[0].stored is not None and versions[0].stored.issued:
            versions += self.versions.list_other_valid_certificates(versions[0], certificate.id)
        elif versions and versions[0].info.version > 1:  # the record doesn't list the other valid versions
            versions = [*await self.versions.read_all_versions(certificate.id)]
        uses = [_describe_key_use(version.stored) for version in versions if version.stored and version.info.serial]
        newest = versions[0].stored if versions else None  # a follower's storage may lag behind its state
        fingerprint = newest.certificate.fingerprint if newest else ""
        self._uses_by_record[certificate.key] = fingerprint, uses

    async def _list_uses_in_copies(self) -> Iterable[tuple[Ref, _KeyUse]]:
        cache = self._uses_by_copy_key
        copies = self.deps.collections.open(REVOCATION_COPIES).stored

        async def read_copy(key: str) -> None:
            copy = await copies.read_or_skip(key)
            if copy is not None:
                cache[key] = copy.stored.certificate.ref, _describe_key_use(copy.stored)

        copy_keys = set(await copies.list_names())
        await map_concurrently(read_copy, sorted(copy_keys - cache.keys()), max_concurrency=_MAX_CONCURRENT_READS)
        for key in cache.keys() - copy_keys:
            del cache[key]
        return list(cache.values())
