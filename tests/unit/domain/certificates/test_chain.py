"""Tests chain descriptions and exports with real certificates, built by trustme and cryptography."""

from __future__ import annotations

import struct
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import attrs
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.hazmat.primitives.serialization import pkcs12 as reader
from cryptography.x509.oid import AuthorityInformationAccessOID, ExtendedKeyUsageOID, NameOID

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.chain import (
    PemBundle,
    build_download_file_name,
    build_pkcs12,
    describe_chain,
    export_stored_certificate_as_pkcs12,
)
from acme_manager.domain.certificates.keys import key_to_pem

START = datetime(2026, 11, 1, tzinfo=UTC)
KEY = ec.generate_private_key(ec.SECP384R1())
NAME = x509.Name(
    [x509.NameAttribute(NameOID.ORGANIZATION_NAME, "Test, Inc."), x509.NameAttribute(NameOID.COMMON_NAME, "Root")]
)
SCTS = x509.ObjectIdentifier("1.3.6.1.4.1.11129.2.4.2")


def make_certificate_pem(*extensions: x509.ExtensionType, subject: x509.Name = NAME) -> str:
    builder = (
        x509.CertificateBuilder(subject_name=subject, issuer_name=NAME)
        .public_key(KEY.public_key())
        .serial_number(0x0ABC)
        .not_valid_before(START)
        .not_valid_after(START + timedelta(days=90))
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(KEY, hashes.SHA384()).public_bytes(Encoding.PEM).decode()


def timestamp_list(number: int) -> x509.UnrecognizedExtension:
    """RFC 6962 section 3.3: a list of SCTs of version 1 in a TLS vector in an OCTET STRING."""
    sct = b"\0" + bytes(32) + struct.pack(">Q", 1) + b"\0\0" + b"\4\3" + struct.pack(">H", 4) + b"sign"
    vector = b"".join(struct.pack(">H", len(sct)) + sct for _ in range(number))
    content = struct.pack(">H", len(vector)) + vector
    return x509.UnrecognizedExtension(SCTS, bytes([0x04, len(content)]) + content)


def test_chain_is_described_in_order() -> None:
    root = trustme.CA(organization_name="Root")
    middle = root.create_child_ca()
    issued = middle.issue_cert("example.com", "*.example.com", "2001:db8::1")
    leaf, above = describe_chain("".join(blob.bytes().decode() for blob in issued.cert_chain_pems))
    assert leaf.names == ("example.com", "*.example.com", "2001:db8::1")
    assert leaf.usages == ("client auth", "server auth", "code signing")
    assert (leaf.key, leaf.signature) == ("ECDSA-256", "ECDSA with SHA256")
    assert (leaf.ca, above.ca) == (False, True)
    assert leaf.issuer == above.subject != above.issuer
    assert leaf.issuer_key_id == above.key_id != ""
    assert leaf.timestamps == 0


def test_description_includes_all_extensions() -> None:
    url = x509.UniformResourceIdentifier
    pem = make_certificate_pem(
        x509.BasicConstraints(ca=True, path_length=0),
        x509.SubjectKeyIdentifier(b"\xab\x01"),
        x509.AuthorityKeyIdentifier(b"\xcd", None, None),
        x509.SubjectAlternativeName([x509.DirectoryName(NAME), x509.RFC822Name("a@example.com")]),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.OCSP_SIGNING, x509.ObjectIdentifier("1.2.3")]),
        x509.CRLDistributionPoints(
            [x509.DistributionPoint([x509.DirectoryName(NAME), url("http://c.test/1.crl")], None, None, None)]
        ),
        x509.AuthorityInformationAccess(
            [
                x509.AccessDescription(AuthorityInformationAccessOID.OCSP, url("http://o.test")),
                x509.AccessDescription(AuthorityInformationAccessOID.CA_ISSUERS, url("http://i.test/ca.der")),
            ]
        ),
        timestamp_list(2),
    )
    (details,) = describe_chain(pem)
    assert details.subject == details.issuer == r"CN=Root,O=Test\, Inc."
    assert (details.serial, details.key, details.signature) == ("abc", "ECDSA-384", "ECDSA with SHA384")
    assert (details.not_before, details.not_after) == (START, START + timedelta(days=90))
    assert details.names == (details.subject, "a@example.com")
    assert details.usages == ("ocsp signing", "1.2.3")
    assert (details.key_id, details.issuer_key_id) == ("ab01", "cd")
    assert details.crl_urls == ("http://c.test/1.crl",)
    assert (details.ocsp_urls, details.issuer_urls) == (("http://o.test",), ("http://i.test/ca.der",))
    assert details.timestamps == 2
    assert details.fingerprint == x509.load_pem_x509_certificate(pem.encode()).fingerprint(hashes.SHA256()).hex()


def test_certificate_without_extensions_has_empty_details() -> None:
    (details,) = describe_chain(make_certificate_pem(subject=x509.Name([])))
    assert (details.subject, details.names, details.usages, details.ca, details.key_id) == ("", (), (), False, "")


def test_public_certificate_without_scts_is_flagged_unlogged() -> None:
    public, private = (
        x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier(f"2.23.140.1.{part}"), None)])
        for part in ("2.1", "3")
    )
    for extensions, unlogged in (
        ([public], True),
        ([private], False),
        ([public, timestamp_list(1)], False),
        ([public, x509.BasicConstraints(ca=True, path_length=None)], False),
    ):
        assert describe_chain(make_certificate_pem(*extensions))[0].unlogged is unlogged


@pytest.mark.exhaustive
def test_rsa_key_and_signature_are_named() -> None:
    key = rsa.generate_private_key(65537, 2048)
    certificate = (
        x509.CertificateBuilder(subject_name=NAME, issuer_name=NAME)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(START)
        .not_valid_after(START)
        .sign(key, hashes.SHA256())
    )
    (details,) = describe_chain(certificate.public_bytes(Encoding.PEM).decode())
    assert (details.key, details.signature) == ("RSA-2048", "RSA with SHA256")


@pytest.mark.parametrize(
    "pem",
    ["", "no certificate", make_certificate_pem(x509.UnrecognizedExtension(x509.BasicConstraints.oid, b"\x04\x01"))],
)
def test_invalid_certificate_is_rejected(pem: str) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        describe_chain(pem)


CA = trustme.CA(organization_name="Root")
ISSUED = CA.issue_cert("*.example.com")
STORED = StoredCertificate(
    certificate=Certificate(owner="alice", issuer="test", domain="*.example.com"),
    cert=ISSUED.cert_chain_pems[0].bytes().decode(),
    ca_issuer=CA.cert_pem.bytes().decode(),
    private_key=key_to_pem(load_pem_private_key(ISSUED.private_key_pem.bytes(), None)),  # type: ignore[arg-type]
)


@pytest.mark.exhaustive
def test_pkcs12_has_the_key_that_the_server_made_and_the_chain() -> None:
    archive = reader.load_pkcs12(export_stored_certificate_as_pkcs12(STORED, "ä"), "ä".encode())
    assert archive.key is not None
    assert key_to_pem(archive.key) == STORED.private_key  # type: ignore[arg-type]
    assert archive.cert is not None
    assert archive.cert.friendly_name == b"*.example.com"
    chain = [entry.certificate.public_bytes(Encoding.PEM).decode() for entry in archive.additional_certs]
    assert chain == [STORED.ca_issuer]
    with pytest.raises(ValueError, match="password"):
        reader.load_pkcs12(export_stored_certificate_as_pkcs12(STORED, "x" * 256), b"wrong")
    assert reader.load_pkcs12(build_pkcs12(PemBundle.from_stored_certificate(STORED), "web", ""), None).key is not None


@pytest.mark.exhaustive
def test_openssl_sees_aes_256_and_a_sha_256_mac_in_pkcs12(tmp_path: Path) -> None:
    (tmp_path / "it.p12").write_bytes(export_stored_certificate_as_pkcs12(STORED, "secret"))
    command = ["openssl", "pkcs12", "-info", "-noout", "-in", str(tmp_path / "it.p12"), "-passin", "pass:secret"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "MAC: sha256" in output
    assert output.count("PBES2, PBKDF2, AES-256-CBC") == 2


@pytest.mark.exhaustive
def test_legacy_pkcs12_uses_sha1_and_3des(tmp_path: Path) -> None:
    (tmp_path / "it.p12").write_bytes(export_stored_certificate_as_pkcs12(STORED, "secret", legacy=True))
    command = ["openssl", "pkcs12", "-info", "-noout", "-in", str(tmp_path / "it.p12"), "-passin", "pass:secret"]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert "MAC: sha1" in output
    assert output.count("pbeWithSHA1And3-KeyTripleDES-CBC") == 2


@pytest.mark.parametrize(
    ("stored", "password", "message"),
    [
        (attrs.evolve(STORED, private_key=""), "secret", "does not have the private key"),
        (STORED, "", "1 to 256 characters"),
        (STORED, "x" * 257, "1 to 256 characters"),
        (attrs.evolve(STORED, private_key="no key"), "secret", "can't be read"),
        (attrs.evolve(STORED, private_key=key_to_pem(ed448.Ed448PrivateKey.generate())), "secret", "unsupported key"),  # type: ignore[arg-type]
        (attrs.evolve(STORED, cert="no certificate", ca_issuer=""), "secret", "can't be read"),
    ],
)
def test_no_pkcs12_is_made_without_key_or_password(stored: StoredCertificate, password: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        export_stored_certificate_as_pkcs12(stored, password)


def test_a_full_chain_has_each_certificate_once() -> None:
    bundle = attrs.evolve(STORED, cert=STORED.cert + STORED.ca_issuer)
    assert (
        PemBundle.from_stored_certificate(STORED).fullchain
        == PemBundle.from_stored_certificate(bundle).fullchain
        == STORED.cert + STORED.ca_issuer
    )


def test_combined_pem_has_key_before_chain() -> None:
    assert PemBundle.from_stored_certificate(STORED).combined == STORED.private_key + STORED.cert + STORED.ca_issuer


@pytest.mark.parametrize(
    ("domain", "name", "expected"),
    [
        ("*.example.com", "", "_.example.com.p12"),
        ("2001:db8::1", "", "2001_db8__1.p12"),
        ("example.com", "web", "web.p12"),
        ("example.com", '../..\r\n"x', "_..___x.p12"),
        ("example.com", "Bu\u0308ro\u202e $(Drucker)", "Büro____Drucker_.p12"),
        ("example.com", "\u0645\u0643\u062a\u0628", "\u0645\u0643\u062a\u0628.p12"),
    ],
)
def test_a_downloads_name_is_safe(domain: str, name: str, expected: str) -> None:
    assert build_download_file_name(Certificate(domain=domain, name=name), ".p12") == expected


def test_encrypted_private_key_is_rejected() -> None:
    key = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")).decode()
    with pytest.raises(ValueError, match="encrypted"):
        _ = PemBundle(certificate="", chain="", key=key).private_key
