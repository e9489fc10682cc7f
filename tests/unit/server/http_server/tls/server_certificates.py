"""Issues certificates for the server's own listener."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from acme_manager.domain.certificates.keys import parse_csr
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.cluster.server_identity import ServerIdentity


@attrs.define
class Time:
    at: datetime = datetime(2026, 12, 22, tzinfo=UTC)

    def now(self) -> datetime:
        return self.at


def issue_server_certificate(secret: bytes, *names: str) -> str:
    """Return the certificate that a CA issues for the server's CSR."""
    csr = x509.load_der_x509_csr(
        parse_csr(ServerIdentity(secret).build_csr([parse_identifier(name) for name in names])).der
    )
    key, not_before = ec.generate_private_key(ec.SECP256R1()), Time().at
    issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "A CA")])
    names_in = csr.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return (
        x509.CertificateBuilder(issuer, csr.subject, csr.public_key(), 7, not_before, not_before + timedelta(days=90))
        .add_extension(names_in, critical=False)
        .sign(key, hashes.SHA256())
        .public_bytes(Encoding.PEM)
        .decode()
    )
