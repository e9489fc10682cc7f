"""The serial number and the fingerprints of a stored certificate, and their compact form for indexes."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from collections.abc import Set as AbstractSet

from cryptography import x509

from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.keys import compute_leaf_fingerprints
from acme_manager.domain.certificates.serials import normalize_serial

_DIGEST_BYTES = 8


def collect_identifiers(stored: StoredCertificate | None) -> AbstractSet[str]:
    """Return the serial number and all fingerprints without leading zeros; none if the certificate is unreadable."""
    if stored is None:
        return frozenset()
    try:
        leaf = x509.load_pem_x509_certificate(stored.cert.encode())
    except ValueError:
        return frozenset()
    identifiers = (f"{leaf.serial_number:x}", stored.certificate.fingerprint, *compute_leaf_fingerprints(leaf).values())
    return set(map(normalize_serial, identifiers))


def digest_identifier(identifier: str) -> bytes:
    """Return the short hash that stands for an identifier in an index."""
    return hashlib.blake2b(identifier.encode(errors="replace"), digest_size=_DIGEST_BYTES).digest()


def pack_identifier_digests(certificates: Iterable[StoredCertificate | None]) -> bytes:
    """Return the joined digests of all identifiers, which take 32 bytes per certificate."""
    return b"".join(
        {digest_identifier(identifier) for stored in certificates for identifier in collect_identifiers(stored)}
    )


def contains_any_digest(packed: bytes, digests: Iterable[bytes]) -> bool:
    """Return True if the result of `pack_identifier_digests` may have one of the identifiers."""
    return any(map(packed.__contains__, digests))
