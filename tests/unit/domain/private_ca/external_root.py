"""An external root CA that signs the private CA's intermediate."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

START = datetime(2026, 1, 2, tzinfo=UTC)
DAY = timedelta(days=1)
WITHOUT_CRL_SIGN = x509.KeyUsage(*(place == 5 for place in range(9)))  # keyCertSign alone


def new_root() -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Root")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, START, START + 7300 * DAY)
    return builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True).sign(
        key, SHA256()
    ), key


def sign(
    root: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    request: str,
    begin: datetime,
    instead: Mapping[type, x509.ExtensionType | None] = {},
) -> str:
    csr = x509.load_pem_x509_csr(request.encode())
    builder = x509.CertificateBuilder(root.subject, csr.subject, csr.public_key(), 7, begin, begin + 1095 * DAY)
    for extension in csr.extensions:
        if value := instead.get(type(extension.value), extension.value):
            builder = builder.add_extension(value, extension.critical)
    chain = builder.sign(key, SHA256()).public_bytes(Encoding.PEM) + root.public_bytes(Encoding.PEM)
    return chain.decode() + build_root_crl(root, key, begin)


def build_root_crl(root: x509.Certificate, key: ec.EllipticCurvePrivateKey, now: datetime) -> str:
    own = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    builder = x509.CertificateRevocationListBuilder(root.subject, now, now + 1095 * DAY).add_extension(
        own, critical=False
    )
    return builder.sign(key, SHA256()).public_bytes(Encoding.PEM).decode()
