"""CSRs as certbot wrote them before its release 1.29: they say that they are of version 3, which there is not."""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.domain.keys import create_csr
from acme_manager.domain.names import parse_identifier


def old_csr(*names: str) -> bytes:
    """Return one in DER, with a new key."""
    key = rsa.generate_private_key(65537, 2048)
    right = create_csr(key, [parse_identifier(name) for name in names])
    told = x509.load_der_x509_csr(right).tbs_certrequest_bytes
    wrong = told.replace(b"\2\1\0", b"\2\1\2", 1)
    signature = key.sign(wrong, padding.PKCS1v15(), SHA256())
    return right.replace(told, wrong)[: -len(signature)] + signature
