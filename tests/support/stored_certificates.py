"""Fills storage with many certificates, in the format that the server writes."""

from __future__ import annotations

import base64
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from acme_manager.common.storage.keys import INDEX_SNAPSHOT, build_certificate_path
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import (
    Certificate,
    StoredCertificate,
    certificate_to_json,
    encode_quoted_text,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from tests.support.servers.openbao import CERTIFICATES, ENGINE, OpenBao

OWNERS = 40
Record = tuple[str, Mapping[str, Any]]
"""A storage path and its content."""
_MAX_CONCURRENT_WRITES = 8
_DAY = datetime(2026, 1, 1, tzinfo=UTC)


class StoredCertificates:
    """Makes secrets of 3 kB that differ in name, serial and fingerprint; the PEM text in all of them is the same."""

    def __init__(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "stock.example.com")])
        names = x509.SubjectAlternativeName([x509.DNSName(f"alias-{number}.example.com") for number in range(8)])
        signed = (
            x509.CertificateBuilder(name, name, key.public_key(), 1, _DAY, _DAY + timedelta(days=90))
            .add_extension(names, critical=False)
            .sign(key, SHA256())
        )
        request = x509.CertificateSigningRequestBuilder(name).add_extension(names, critical=False).sign(key, SHA256())
        self._pem = signed.public_bytes(Encoding.PEM).decode()
        self._csr = base64.b64encode(request.public_bytes(Encoding.PEM)).decode()

    def secret(self, number: int, owners: int = OWNERS) -> StoredCertificate:
        """Return the stored certificate with this number."""
        certificate = Certificate(
            domain=f"host-{number:06}.example.com",
            issuer="letsencrypt",
            bundle=True,
            days=90,
            renewal_days="30",
            renewal_date="2026-03-02 00:00:00 +0000 UTC",
            expires="2026-04-01 00:00:00 +0000 UTC",
            fingerprint=f"{number:040x}",
            leaf_sha256=f"{number:064x}",
            owner=f"team-{number % owners:02}",
            quoted_csr=encode_quoted_text(self._csr),
            labels=f"team=team-{number % OWNERS:02},stage=production",
            serial=f"{number:032x}",
            key_type="ec256",
            updated_at=1_767_225_600_000 + number,
        )
        return StoredCertificate(
            certificate=certificate, cert=self._pem * 2, ca_issuer=self._pem, url="https://ca.example.com/cert/1"
        )

    def metadata(self, number: int) -> dict[str, object]:
        """Return the shared map's entry for the certificate with this number."""
        return certificate_to_json(self.secret(number).certificate)


def issued(names: Sequence[str], issuer: str, now: datetime) -> list[tuple[x509.Certificate, StoredCertificate]]:
    """Create real 90-day certificates that are not yet due, with their stored secrets."""
    key, ca = ec.generate_private_key(ec.SECP256R1()), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "stock")])
    identifier, certificates = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), []
    for number, name in enumerate(names):
        start = now.replace(microsecond=0) - timedelta(days=1 + 50 * number / len(names))
        end = start + timedelta(days=90)
        leaf = (
            x509.CertificateBuilder(x509.Name([]), ca, key.public_key(), x509.random_serial_number(), start, end)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=True)
            .add_extension(identifier, critical=False)
            .sign(key, SHA256())
        )
        pem = leaf.public_bytes(Encoding.PEM).decode()
        certificate = Certificate(
            domain=name,
            issuer=issuer,
            owner="alice",
            days=90,
            renewal_days="20-30",
            renewal_date=format_go_time(end - timedelta(days=25)),
            expires=format_go_time(end),
            fingerprint=hash_pem_text(pem),
            serial=f"{leaf.serial_number:x}",
            encryption="ECDSA-256",
            updated_at=to_unix_milliseconds(start),
            issued_at=to_unix_milliseconds(start),
        )
        certificates.append((leaf, StoredCertificate(certificate=certificate, cert=pem, ca_issuer="", url="")))
    return certificates


async def fill(bao: OpenBao, count: int, owners: int = OWNERS) -> None:
    """Write the given number of certificates to storage, bypassing the program under test."""
    stock = StoredCertificates()
    await store(bao, range(count), lambda number: record_of(stock.secret(number, owners)))


def record_of(secret: StoredCertificate) -> Record:
    """Return a certificate's storage path and record."""
    return build_certificate_path(CERTIFICATES, secret.certificate.id), stored_certificate_to_json(secret)


async def store(bao: OpenBao, numbers: Collection[int], record: Callable[[int], Record]) -> None:
    """Put the records with these numbers into a store."""
    pool = httpx.Limits(max_connections=_MAX_CONCURRENT_WRITES, max_keepalive_connections=_MAX_CONCURRENT_WRITES)
    headers = {"X-Vault-Token": bao.root_token}
    async with httpx.AsyncClient(verify=False, trust_env=False, timeout=30, limits=pool, headers=headers) as client:

        async def put(number: int) -> None:
            path, data = record(number)
            (await client.post(f"{bao.url}/v1/{ENGINE}/data/{path}", json={"data": data})).raise_for_status()

        await map_concurrently(put, numbers, max_concurrency=_MAX_CONCURRENT_WRITES)


async def has_picture(bao: OpenBao) -> bool:
    """Return True if a leader has written an index snapshot, from which a cluster can start."""
    head = await bao.read(f"{INDEX_SNAPSHOT.build_path(CERTIFICATES)}/head")
    return head is not None and bool(head["layers"])
