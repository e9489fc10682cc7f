"""Private key helpers, and the file formats that services need, built from PEM on the host that has the key."""

from __future__ import annotations

import base64
import hashlib
import os
import struct
from datetime import datetime
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.hazmat.primitives.serialization.pkcs12 import load_pkcs12
from cryptography.x509 import ObjectIdentifier

from acme_manager.agent.config.model import CertificateFileFormat, ConfiguredCertificate, KeyFormat
from acme_manager.domain.certificates.chain import PemBundle, build_pkcs12
from acme_manager.domain.certificates.keys import (
    PrivateKey,
    create_csr,
    describe_public_key,
    encode_public_key_info,
    encryption_to_key_type,
    extract_csr_public_key,
    generate_private_key,
    key_to_pem,
    parse_key_type,
    read_private_key,
)
from acme_manager.domain.certificates.names import parse_identifier, parse_san

# A new format is secret by default.
FORMATS_WITH_PRIVATE_KEY = frozenset(CertificateFileFormat) - {
    CertificateFileFormat.FULLCHAIN,
    CertificateFileFormat.DER,
}
DEFAULT_JKS_PASSWORD = "changeit"  # noqa: S105 Java's tools expect it; the file's mode protects the key

_TRIPLE_DES_OID = bytes.fromhex("060a2a864886f70d010c0103")  # the algorithm's identifier in a PKCS#12 file
_JKS_MAGIC = 0xFEEDFEED
_JKS_VERSION = 2
_JKS_PRIVATE_KEY_TAG = 1
_JKS_ALIAS_OFFSET = 16  # of the alias's length prefix
_JKS_SALT = b"Mighty Aphrodite"  # Java mixes it into the digest of a keystore
_SHA1_DIGEST_BYTES = 20
_JKS_PROTECTOR_OID = ObjectIdentifier("1.3.6.1.4.1.42.2.17.1.1")


def encode_certificate_file(
    file_format: CertificateFileFormat, parts: PemBundle, configured: ConfiguredCertificate, created_at: datetime
) -> bytes:
    """Return the content of a file in one format. Raises ValueError if the parts can't be read."""
    match file_format:
        case CertificateFileFormat.FULLCHAIN:
            return parts.fullchain.encode()
        case CertificateFileFormat.COMBINED:
            return parts.combined.encode()
        case CertificateFileFormat.DER:
            return x509.load_pem_x509_certificate(parts.certificate.encode()).public_bytes(Encoding.DER)
        case CertificateFileFormat.PKCS12:
            return build_pkcs12(parts, configured.alias, configured.format_password, legacy=configured.pkcs12_legacy)
        case CertificateFileFormat.JKS:
            return _build_jks_keystore(
                parts, configured.alias, configured.format_password or DEFAULT_JKS_PASSWORD, created_at
            )


@lru_cache(maxsize=1024)  # opening a PKCS#12 file takes a twentieth of a second, on purpose
def find_file_content_mismatch(
    file_format: CertificateFileFormat, content: bytes, configured: ConfiguredCertificate, certificate: str
) -> str:
    """Return which property of a file differs from the configuration, such as "password"; "" if none does.

    Raises ValueError.
    """
    leaf = x509.load_pem_x509_certificate(certificate.encode()).public_bytes(Encoding.DER)
    if (
        file_format is not CertificateFileFormat.PKCS12
        and leaf not in content
        and base64.b64encode(leaf) not in b"".join(content.split())
    ):
        return "certificate"
    if file_format is CertificateFileFormat.JKS:
        if (
            _compute_jks_digest(content[:-_SHA1_DIGEST_BYTES], configured.format_password or DEFAULT_JKS_PASSWORD)
            != content[-_SHA1_DIGEST_BYTES:]
        ):
            return "password"
        return (
            ""
            if content[_JKS_ALIAS_OFFSET:].startswith(_encode_length_prefixed_text(configured.alias.lower()))
            else "alias"
        )
    if file_format is not CertificateFileFormat.PKCS12:
        return ""
    try:
        stored = load_pkcs12(content, configured.format_password.encode() or None).cert
    except ValueError:
        return "password"
    if stored is None or stored.certificate.public_bytes(Encoding.DER) != leaf:
        return "certificate"
    if stored.friendly_name != configured.alias.encode():
        return "alias"
    return (
        "encryption"
        if configured.format_password and configured.pkcs12_legacy is not (_TRIPLE_DES_OID in content)
        else ""
    )


def _build_jks_keystore(parts: PemBundle, alias: str, password: str, created_at: datetime) -> bytes:
    """Return a keystore in Java's old format, for programs that read nothing newer: one private key with its chain.

    The layout is that of OpenJDK's JavaKeyStore and KeyProtector; it protects the key with nothing better than SHA-1.
    """
    password_bytes = password.encode("utf-16-be")
    key_der = parts.private_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    encrypted_key = _encrypt_jks_private_key(key_der, password_bytes, os.urandom(20))
    chain = x509.load_pem_x509_certificates(parts.fullchain.encode())
    entry = struct.pack(">I", _JKS_PRIVATE_KEY_TAG) + _encode_length_prefixed_text(alias.lower())
    entry += (
        struct.pack(">Q", int(created_at.timestamp() * 1000))
        + _encode_length_prefixed_bytes(encrypted_key)
        + struct.pack(">I", len(chain))
    )
    for certificate in chain:
        entry += _encode_length_prefixed_text("X.509") + _encode_length_prefixed_bytes(
            certificate.public_bytes(Encoding.DER)
        )
    store = struct.pack(">III", _JKS_MAGIC, _JKS_VERSION, 1) + entry
    return store + _compute_jks_digest(store, password)


def _compute_jks_digest(store: bytes, password: str) -> bytes:
    return hashlib.sha1(password.encode("utf-16-be") + _JKS_SALT + store, usedforsecurity=False).digest()


@asn1.sequence
class _AlgorithmIdentifier:
    algorithm: ObjectIdentifier
    parameters: asn1.Null


@asn1.sequence
class _EncryptedPrivateKeyInfo:
    algorithm: _AlgorithmIdentifier
    encrypted_data: bytes


def _encrypt_jks_private_key(key_der: bytes, password_bytes: bytes, salt: bytes) -> bytes:
    """Return an EncryptedPrivateKeyInfo as Java's KeyProtector does: the key XORed with a chain of SHA-1 digests."""
    keystream = b""
    digest = salt
    while len(keystream) < len(key_der):
        digest = hashlib.sha1(password_bytes + digest, usedforsecurity=False).digest()
        keystream += digest
    masked = bytes(key_byte ^ stream_byte for key_byte, stream_byte in zip(key_der, keystream, strict=False))
    checksum = hashlib.sha1(password_bytes + key_der, usedforsecurity=False).digest()
    protector = _AlgorithmIdentifier(algorithm=_JKS_PROTECTOR_OID, parameters=asn1.Null())
    return asn1.encode_der(_EncryptedPrivateKeyInfo(algorithm=protector, encrypted_data=salt + masked + checksum))


def _encode_length_prefixed_text(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">H", len(encoded)) + encoded


def _encode_length_prefixed_bytes(content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + content


def generate_private_key_pem(key_type: str) -> str:
    """Return a new key in PEM. May take seconds: call it in a thread. Raises InvalidRequest for an unknown type."""
    return key_to_pem(generate_private_key(parse_key_type(key_type)))


def detect_key_format(pem: str) -> KeyFormat:
    """Return whether a PEM key is in the traditional format or in PKCS#8."""
    is_traditional = "-----BEGIN RSA PRIVATE KEY-----" in pem or "-----BEGIN EC PRIVATE KEY-----" in pem
    return KeyFormat.TRADITIONAL if is_traditional else KeyFormat.PKCS8


def convert_key_format(pem: str, target_format: KeyFormat) -> str:
    """Return the key in `target_format`; unchanged if it has that format. Raises ValueError if it is invalid."""
    if detect_key_format(pem) is target_format:
        return pem
    if target_format is KeyFormat.PKCS8:
        return key_to_pem(parse_rsa_or_ecdsa_key(pem))
    return (
        parse_rsa_or_ecdsa_key(pem)
        .private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        .decode()
    )


def parse_rsa_or_ecdsa_key(pem: str) -> PrivateKey:
    """Read a key. Raises ValueError if it is encrypted, or neither RSA nor ECDSA."""
    key = read_private_key(pem)
    if not isinstance(key, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey):
        raise ValueError("the key is neither an RSA nor an ECDSA key")
    return key


def detect_key_type(pem: str) -> str:
    """Return the type as in the configuration, in lower case: `ec256`, `rsa2048`. Raises ValueError."""
    return encryption_to_key_type(describe_public_key(parse_rsa_or_ecdsa_key(pem).public_key()))


def build_base64_csr(pem: str, domain: str, san: str) -> str:
    """Return the API's `csr`: a PEM request in base64, the domain as common name. Raises ValueError, InvalidRequest."""
    names = tuple(dict.fromkeys((parse_identifier(domain), *parse_san(san))))
    request = x509.load_der_x509_csr(create_csr(parse_rsa_or_ecdsa_key(pem), names))
    return base64.b64encode(request.public_bytes(Encoding.PEM)).decode()


def key_matches_certificate(key_pem: str, certificate: str) -> bool:
    """Return whether a certificate was issued for this key; false also if either can't be read."""
    try:
        leaf = x509.load_pem_x509_certificate(certificate.encode())
        return encode_public_key_info(parse_rsa_or_ecdsa_key(key_pem)) == encode_public_key_info(leaf)
    except ValueError:
        return False


def key_matches_csr(key_pem: str, csr: str) -> bool:
    """Return whether a CSR, in the API's form, was made with this key; false also if either can't be read."""
    try:
        return encode_public_key_info(parse_rsa_or_ecdsa_key(key_pem)) == extract_csr_public_key(base64.b64decode(csr))
    except ValueError:
        return False
