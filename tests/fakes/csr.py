"""A CSR that requests more extensions than the CSRs that the server generates."""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID


def for_clients(name: str = "example.com") -> x509.CertificateSigningRequest:
    """Return a CSR for both server and client authentication."""
    usages = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = x509.CertificateSigningRequestBuilder(x509.Name([]))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=True)
    return builder.add_extension(usages, critical=False).sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
