"""Tracks certificates whose private key may be exposed because it was pasted into a request."""

from __future__ import annotations

import base64
import hashlib
from functools import lru_cache

import msgspec

from acme_manager.domain.certificate import Certificate
from acme_manager.domain.keys import public_key_of


class Disclosure(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's disclosed key. `key` comes from `derive_key_identifier`; `found_at` is in Unix milliseconds."""

    certificate: str  # CertificateId.key
    key: str
    found_at: int

    def is_about(self, certificate: Certificate) -> bool:
        """Return True if the certificate still has the disclosed key."""
        return self.key == key_of(certificate)


def key_of(certificate: Certificate) -> str:
    """Return an identifier of a certificate's key, as far as the metadata determines the key.

    A host's key is in its CSR. The server creates a new key for each certificate, so the fingerprint suffices there.
    """
    return _digest(certificate.csr) if certificate.csr else certificate.fingerprint


@lru_cache(1024)
def _digest(csr: str) -> str:
    try:
        return hashlib.sha256(public_key_of(base64.b64decode(csr))).hexdigest()
    except ValueError:  # a record of another program
        return hashlib.sha256(csr.encode()).hexdigest()
