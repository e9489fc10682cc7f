"""The client reads certificates, CSRs and keys without `cryptography`, and agrees with that library."""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat, pkcs12

from acme_manager.admin_cli.commands.certificates.key_files import KeyMatch, build_download_rule, match_key_file
from acme_manager.admin_cli.local_io.x509 import check_csr, parse_certificate
from acme_manager.common.portable.der_lengths import extract_public_key

KEY = ec.derive_private_key(1, ec.SECP256R1())
SUBJECT = x509.Name.from_rfc4514_string("CN=test")
SERIAL = 2**152 - 1


def make_certificate(key, *names):
    at = datetime(2026, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder().subject_name(SUBJECT).issuer_name(SUBJECT).public_key(key.public_key())
    builder = builder.serial_number(SERIAL).not_valid_before(at).not_valid_after(at)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=len(names) > 1)
    return builder.sign(KEY, SHA256())


@pytest.mark.parametrize("names", [(), ("a",), ("a", "b")])
def test_fields_of_a_certificate(names):
    der = make_certificate(KEY, *names).public_bytes(Encoding.DER)
    assert extract_public_key(der) == KEY.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    assert parse_certificate(der) == (
        SERIAL,
        {b"\x82\x01" + name.encode() for name in names} or {SUBJECT.public_bytes()},
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("parse", [parse_certificate, extract_public_key])
def test_damaged_certificate_raises_only_value_errors(parse):
    der = make_certificate(KEY, "a").public_bytes(Encoding.DER)
    for position in range(len(der)):
        with pytest.raises(ValueError, match=r"ASN\.1|DER"):
            parse(der[:position])
        for byte in (b"\x00", b"\x80", b"\xff"):
            with suppress(ValueError):
                parse(der[:position] + byte + der[position + 1 :])


def test_certificate_with_an_indefinite_length_has_no_pin():
    """OpenSSL accepts BER, with which a certificate could show one key to OpenSSL and another key to this parser."""
    der = make_certificate(KEY).public_bytes(Encoding.DER)
    for sequence in (der, make_certificate(KEY).tbs_certificate_bytes, SUBJECT.public_bytes()):
        length_position = der.index(sequence) + 1
        with pytest.raises(ValueError, match="DER"):
            extract_public_key(der[:length_position] + b"\x80" + der[length_position + 1 :])


def test_no_file_with_a_key_passes_as_a_csr():
    csr = x509.CertificateSigningRequestBuilder().subject_name(SUBJECT).sign(KEY, SHA256())
    check_csr(csr.public_bytes(Encoding.DER))
    check_csr(csr.public_bytes(Encoding.PEM).replace(b"CERTIFICATE", b"NEW CERTIFICATE").replace(b"\n", b"\r\n"))
    key = KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    archive = pkcs12.serialize_key_and_certificates(None, KEY, None, None, NoEncryption())
    for content in (key, archive, csr.public_bytes(Encoding.DER) + key):
        with pytest.raises(ValueError, match=r"ASN\.1"):
            check_csr(content)


@pytest.mark.exhaustive
def test_key_matches_only_its_own_certificate(tmp_path):
    keys = [KEY, ec.derive_private_key(2, ec.SECP256R1()), ec.derive_private_key(1, ec.SECP384R1())]
    keys += [rsa.generate_private_key(65537, 1024) for _ in range(2)]
    path = tmp_path / "site.key"
    for certified_key in keys:
        chain = make_certificate(certified_key).public_bytes(Encoding.PEM)
        for key in keys:
            path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
            assert match_key_file(path, chain) is (KeyMatch.SAME_KEY if key is certified_key else KeyMatch.OTHER_KEY)
    encrypted = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"x"))
    for content in (encrypted, b"text"):
        path.write_bytes(content)
        assert match_key_file(path, chain) is KeyMatch.UNREADABLE
    assert list(tmp_path.iterdir()) == [path]


def test_archive_is_backed_up_without_the_library_that_reads_it(tmp_path, monkeypatch):
    certificate = make_certificate(KEY, "a")
    leaf = certificate.public_bytes(Encoding.PEM)
    archive = pkcs12.serialize_key_and_certificates(None, KEY, certificate, None, NoEncryption())
    rule = build_download_rule("pkcs12", tmp_path / "a.pfx", lambda: leaf)
    assert not rule.describe_loss(archive)
    monkeypatch.setitem(sys.modules, "cryptography.exceptions", None)
    assert rule.describe_loss(archive)
