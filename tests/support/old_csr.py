"""CSRs as certbot wrote them before release 1.29, with the nonexistent version 3."""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.domain.certificates.keys import create_csr
from acme_manager.domain.certificates.names import parse_identifier


def old_csr(*names: str) -> bytes:
    """Return such a CSR in DER, with a new key."""
    key = rsa.generate_private_key(65537, 2048)
    right = create_csr(key, [parse_identifier(name) for name in names])
    original_body = x509.load_der_x509_csr(right).tbs_certrequest_bytes
    patched_body = original_body.replace(b"\2\1\0", b"\2\1\2", 1)
    signature = key.sign(patched_body, padding.PKCS1v15(), SHA256())
    return right.replace(original_body, patched_body)[: -len(signature)] + signature
