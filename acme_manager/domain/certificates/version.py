"""Identifies one version of a certificate, in the same way for the agent and the server."""

from __future__ import annotations

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.times import format_rfc3339


@attrs.frozen(kw_only=True)
class VersionIdentity:
    """The digests, serial number and expiry of a version. Unknown values are empty. Agents store the field names."""

    fingerprint: str = ""  # of the server's PEM text, which includes the chain if the certificate is bundled
    leaf_sha256: str = ""  # of the leaf in DER, as browsers show it
    leaf_pem_sha256: str = ""  # of the leaf in PEM, by which an agent's state file identifies a delivery
    serial: str = ""
    not_after: str = ""  # RFC 3339

    @classmethod
    def from_pem(cls, pem: str) -> VersionIdentity:
        """Describe a certificate's text, as the server sends it. A damaged text has only a fingerprint."""
        try:
            leaf = x509.load_pem_x509_certificate(pem.encode())
        except (ValueError, x509.InvalidVersion):
            return cls(fingerprint=hash_pem_text(pem))
        return cls(
            fingerprint=hash_pem_text(pem),
            leaf_sha256=leaf.fingerprint(SHA256()).hex(),
            leaf_pem_sha256=hash_pem_text(leaf.public_bytes(Encoding.PEM).decode()),
            serial=f"{leaf.serial_number:x}",
            not_after=format_rfc3339(leaf.not_valid_after_utc),
        )


def is_same_version(digest: str, version: Certificate | VersionIdentity) -> bool:
    """Return True if a recorded or reported digest identifies a version, with or without the version's chain.

    Serial numbers don't decide, because imported certificates can share a serial number.
    """
    if digest == version.fingerprint:
        return True
    if not digest:
        return False
    if digest == version.leaf_sha256:
        return True
    return isinstance(version, VersionIdentity) and digest == version.leaf_pem_sha256
