"""Builds hierarchies of CAs, with chosen defects."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.certificates.keys import (
    CA_KEY_USAGE,
    KeyType,
    PrivateKey,
    build_x509_name,
    generate_private_key,
    identifier_to_general_name,
)
from acme_manager.domain.certificates.names import parse_identifier

START = datetime(2020, 1, 1, tzinfo=UTC)
END = datetime(2060, 1, 1, tzinfo=UTC)
LEAF_KEY = generate_private_key(KeyType.EC256)


@attrs.frozen
class Authority:
    certificate: x509.Certificate
    key: PrivateKey

    def issue(self, *names, start=START, end=END, extensions=(), serial=None):
        """Return a leaf for LEAF_KEY. A name is a text, or a GeneralName of any type."""
        alternative_names = [
            identifier_to_general_name(parse_identifier(name)) if isinstance(name, str) else name for name in names
        ]
        builder = x509.CertificateBuilder(
            self.certificate.subject,
            x509.Name([]),
            LEAF_KEY.public_key(),
            serial or x509.random_serial_number(),
            start,
            end,
        )
        builder = builder.add_extension(x509.SubjectAlternativeName(alternative_names), critical=True)
        for extension in extensions:
            builder = builder.add_extension(extension, critical=True)
        return builder.sign(self.key, SHA256())

    def sign_crl(self, *serials):
        """Return a CRL in PEM."""
        entries = [x509.RevokedCertificateBuilder(serial, START).build() for serial in serials]
        builder = x509.CertificateRevocationListBuilder(
            self.certificate.subject, START + timedelta(days=1), END, revoked_certificates=entries
        )
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        builder = builder.add_extension(x509.CRLNumber(1), critical=False).add_extension(key_id, critical=False)
        return builder.sign(self.key, SHA256()).public_bytes(Encoding.PEM).decode()


def make_ca(name, parent=None, *, key=None, start=START, end=END, extensions=()):
    """Return a root, or an intermediate below `parent`. `extensions` replace the default extensions of their types."""
    key = key or generate_private_key(KeyType.EC256)
    subject = build_x509_name(name)
    issuer = parent.certificate.subject if parent else subject
    signer = parent.key if parent else key
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number(), start, end)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    builder = builder.add_extension(issuer_key_id, critical=False)
    defaults = (x509.BasicConstraints(ca=True, path_length=None), CA_KEY_USAGE)
    for extension in {type(extension): extension for extension in (*defaults, *extensions)}.values():
        builder = builder.add_extension(extension, critical=True)
    return Authority(builder.sign(signer, SHA256()), key)


def to_pem(*certificates):
    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates)
