"""The certificates that FakeCa issues."""

from __future__ import annotations

from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

_SIGNER = ec.generate_private_key(ec.SECP256R1())


def certify(
    csr: x509.CertificateSigningRequest, start: datetime, *, foreign_key: bool, depth: int, public: bool
) -> list[str]:
    """Return the blocks of a chain of `depth` certificates for a CSR, or for a key that is not its own."""
    names = [f"Intermediate {number}" for number in range(1, depth)] + ["Fake Root"]
    subjects = [x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]) for name in names]
    key = _SIGNER.public_key() if foreign_key else csr.public_key()
    alternative_names = csr.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    issuer_key = x509.AuthorityKeyIdentifier(b"the key of the issuer", None, None)
    leaf = _builder(start, csr.subject, subjects[0], key).add_extension(alternative_names, critical=False)
    leaf = leaf.add_extension(issuer_key, critical=False)
    if public:
        policy = x509.PolicyInformation(x509.ObjectIdentifier("2.23.140.1.2.1"), None)
        leaf = leaf.add_extension(x509.CertificatePolicies([policy]), critical=False)
    above = [_builder(start, subject, issuer, _SIGNER.public_key()) for subject, issuer in pairwise(subjects)]
    signed = [builder.sign(_SIGNER, hashes.SHA256()) for builder in (leaf, *above)]
    return [certificate.public_bytes(Encoding.PEM).decode() for certificate in signed]


def _builder(start: datetime, subject: x509.Name, issuer: x509.Name, key: Any) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
    return builder.not_valid_before(start).not_valid_after(start + timedelta(days=90))
