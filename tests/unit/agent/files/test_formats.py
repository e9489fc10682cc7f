"""Output formats built from PEM parts, verified with independent parsers."""

from __future__ import annotations

import hashlib
import struct
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key, pkcs12

from acme_manager.agent.config.model import CertificateFileFormat, ConfiguredCertificate
from acme_manager.agent.files.formats import DEFAULT_JKS_PASSWORD, encode_certificate_file
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from tests.unit.agent.files.test_install import _signed

NOW = datetime(2026, 11, 24, tzinfo=UTC)
CA = ec.generate_private_key(ec.SECP256R1())


def parts(kind: KeyType = KeyType.EC256) -> PemBundle:
    key = generate_private_key(kind)
    leaf, ca = _signed("leaf", key, "ca", CA), _signed("ca", CA, "ca", CA)  # type: ignore[arg-type]
    return PemBundle(certificate=leaf, chain="\n" + ca, key=key_to_pem(key))


def made(file_format: CertificateFileFormat, of: PemBundle, password: str = "secret") -> bytes:
    certificate = ConfiguredCertificate(
        domain="example.com", issuer="ca", format_alias="Example.com", format_password=password
    )
    return encode_certificate_file(file_format, of, certificate, NOW)


def test_full_chain_has_each_certificate_once_with_or_without_bundle() -> None:
    pem_parts = parts()
    bundle = PemBundle(certificate=pem_parts.certificate + pem_parts.chain, chain=pem_parts.chain, key=pem_parts.key)
    assert made(CertificateFileFormat.FULLCHAIN, bundle) == made(CertificateFileFormat.FULLCHAIN, pem_parts)
    assert len(x509.load_pem_x509_certificates(made(CertificateFileFormat.FULLCHAIN, pem_parts))) == 2


def test_a_combined_file_begins_with_the_key() -> None:
    pem_parts = parts()
    assert (
        made(CertificateFileFormat.COMBINED, pem_parts).decode() == pem_parts.key.strip() + "\n" + pem_parts.fullchain
    )


def test_der_is_the_leaf() -> None:
    pem_parts = parts()
    leaf = x509.load_pem_x509_certificate(pem_parts.certificate.encode())
    assert made(CertificateFileFormat.DER, pem_parts) == leaf.public_bytes(Encoding.DER)


@pytest.mark.parametrize("password", ["secret", ""])
@pytest.mark.parametrize("kind", [KeyType.EC256, KeyType.RSA2048])
def test_pkcs12_holds_key_and_chain(kind: KeyType, password: str) -> None:
    pem_parts = parts(kind)
    keystore = pkcs12.load_pkcs12(made(CertificateFileFormat.PKCS12, pem_parts, password), password.encode() or None)
    assert keystore.key is not None
    assert key_to_pem(keystore.key) == pem_parts.key  # type: ignore[arg-type]
    assert keystore.cert is not None
    assert keystore.cert.friendly_name == b"Example.com"
    assert [more.certificate.subject.rfc4514_string() for more in keystore.additional_certs] == ["CN=ca"]


@pytest.mark.parametrize(("kind", "password"), [(KeyType.EC256, "secret"), (KeyType.RSA2048, "")])
def test_a_java_keystore_holds_key_and_chain(kind: KeyType, password: str) -> None:
    pem_parts = parts(kind)
    alias, key, chain = read_jks(made(CertificateFileFormat.JKS, pem_parts, password), password or DEFAULT_JKS_PASSWORD)
    assert alias == "example.com"
    assert key_to_pem(load_der_private_key(key, None)) == pem_parts.key  # type: ignore[arg-type]
    assert [each.subject.rfc4514_string() for each in chain] == ["CN=leaf", "CN=ca"]


def test_a_key_that_can_not_be_read_is_refused() -> None:
    with pytest.raises(ValueError, match="PEM"):
        made(CertificateFileFormat.PKCS12, PemBundle(certificate=parts().certificate, key="no key"))


def read_jks(store: bytes, password: str, made_at: datetime = NOW) -> tuple[str, bytes, list[x509.Certificate]]:
    """Parse a JKS file as Java does: check the file digest, read the only entry, then decrypt the key."""
    secret, (body, digest) = password.encode("utf-16-be"), (store[:-20], store[-20:])
    assert hashlib.sha1(secret + b"Mighty Aphrodite" + body).digest() == digest
    assert struct.unpack_from(">IIII", body) == (0xFEEDFEED, 2, 1, 1)
    at = 16
    (size,) = struct.unpack_from(">H", body, at)
    alias, at = body[at + 2 : at + 2 + size].decode(), at + 2 + size
    assert struct.unpack_from(">Q", body, at) == (int(made_at.timestamp() * 1000),)
    (size,) = struct.unpack_from(">I", body, at + 8)
    sealed, at = body[at + 12 : at + 12 + size], at + 12 + size
    (count,) = struct.unpack_from(">I", body, at)
    at, chain = at + 4, []
    for _ in range(count):
        assert body[at : at + 7] == b"\x00\x05X.509"
        (size,) = struct.unpack_from(">I", body, at + 7)
        chain.append(x509.load_der_x509_certificate(body[at + 11 : at + 11 + size]))
        at += 11 + size
    assert at == len(body)
    # The octet string is the last member of the sequence; its header is 2 to 4 bytes long, depending on its size.
    start = sealed.index(bytes.fromhex("2b060104012a021101010500")) + 12
    header = 2 if sealed[start + 1] < 0x80 else 2 + (sealed[start + 1] & 0x7F)
    data = sealed[start + header :]
    salt, masked, check = data[:20], data[20:-20], data[-20:]
    plain, block = b"", salt
    while len(plain) < len(masked):
        block = hashlib.sha1(secret + block).digest()
        part = masked[len(plain) : len(plain) + 20]
        plain += bytes(left ^ right for left, right in zip(part, block, strict=False))
    assert hashlib.sha1(secret + plain).digest() == check
    return alias, plain, chain
