"""Tracks certificates whose private key was pasted into a request, or was reported as compromised."""

from __future__ import annotations

import base64
import enum
import hashlib
from functools import lru_cache

import msgspec

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import extract_csr_public_key


class KeyStatus(enum.Enum):
    """Whether a private key is compromised."""

    COMPROMISED = enum.auto()
    NOT_REPORTED = enum.auto()
    UNKNOWN = enum.auto()  # an unreadable record may list the key


class KeyDisclosure(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's disclosed key. `key` comes from `derive_key_identifier`; `found_at` is in Unix milliseconds."""

    certificate: str  # CertificateId.key
    key: str
    found_at: int

    def applies_to(self, certificate: Certificate) -> bool:
        """Return True if the certificate still has the disclosed key."""
        return self.key == derive_key_identifier(certificate)


def derive_key_identifier(certificate: Certificate) -> str:
    """Return an identifier of a certificate's key, as far as the metadata determines the key.

    A host's key is in its CSR. The server creates a new key for each certificate, so the fingerprint suffices there.
    """
    return _hash_csr_public_key(certificate.csr) if certificate.csr else certificate.fingerprint


def hash_public_key(public_key_info: bytes) -> str:
    """Return the hexadecimal SHA-256 hash of a DER public key."""
    return hashlib.sha256(public_key_info).hexdigest()


@lru_cache(1024)
def _hash_csr_public_key(csr: str) -> str:
    try:
        return hash_public_key(extract_csr_public_key(base64.b64decode(csr)))
    except ValueError:  # a record of another program
        return hashlib.sha256(csr.encode()).hexdigest()
