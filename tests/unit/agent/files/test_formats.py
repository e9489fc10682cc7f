"""Output formats built from PEM parts, verified with independent parsers."""

from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_der_private_key, pkcs12

from acme_manager.agent.config.model import CertificateFileFormat, ConfiguredCertificate
from acme_manager.agent.files.formats import DEFAULT_JKS_PASSWORD, encode_certificate_file
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from tests.unit.agent.files.helpers import sign_certificate
from tests.unit.agent.files.jks import NOW, read_jks

CA = ec.generate_private_key(ec.SECP256R1())


def parts(kind: KeyType = KeyType.EC256) -> PemBundle:
    key = generate_private_key(kind)
    leaf, ca = sign_certificate("leaf", key, "ca", CA), sign_certificate("ca", CA, "ca", CA)  # type: ignore[arg-type]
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


@pytest.mark.exhaustive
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


@pytest.mark.exhaustive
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
