"""A CA that only a person can reach, with a root and an intermediate."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.domain.certificates.keys import list_subject_alternative_names
from tests.fakes.hierarchy import START, make_ca, to_pem

ROOT = make_ca("Offline Root")
INTERMEDIATE = make_ca("Offline Issuing CA", ROOT)
CA_BUNDLE = to_pem(ROOT.certificate, INTERMEDIATE.certificate).encode()
EXPIRY = datetime(2040, 1, 1, tzinfo=UTC)


def sign_csr(csr: str, *, names=None, ca=INTERMEDIATE, start=START, end=EXPIRY, serial=0, usage=None) -> bytes:
    """Return a leaf in PEM. `names` replace the CSR's alternative names."""
    request = x509.load_pem_x509_csr(csr.encode())
    builder = x509.CertificateBuilder(
        ca.certificate.subject, request.subject, request.public_key(), serial or x509.random_serial_number(), start, end
    )
    alternative_names = list_subject_alternative_names(request) if names is None else list(map(x509.DNSName, names))
    if alternative_names:
        builder = builder.add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
    if usage:
        builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
    return to_pem(builder.sign(ca.key, SHA256())).encode()
