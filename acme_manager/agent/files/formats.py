"""Private key helpers, and the file formats that services need, built from PEM on the host that has the key."""

from __future__ import annotations

import base64
import hashlib
import os
import struct
from datetime import datetime
from functools import lru_cache

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.hazmat.primitives.serialization.pkcs12 import load_pkcs12

from acme_manager.agent.config.model import Format, KeyFormat, WantedCertificate
from acme_manager.domain.chain import Parts, pkcs12
from acme_manager.domain.keys import (
    PrivateKey,
    encryption,
    key_to_pem,
    key_type_for,
    make_csr,
    make_key,
    parse_key_type,
    public_key_of,
    read_private_key,
    spki,
)
from acme_manager.domain.names import parse_identifier, parse_san

HOLD_A_KEY = frozenset(Format) - {Format.FULLCHAIN, Format.DER}  # a new format is secret by default
DEFAULT_PASSWORD = "changeit"  # noqa: S105 Java's tools expect it; the file's mode protects the key

_3DES = bytes.fromhex("060a2a864886f70d010c0103")  # the algorithm's identifier in a PKCS#12 file
_JKS_MAGIC = 0xFEEDFEED
_JKS_VERSION = 2
_JKS_PRIVATE_KEY = 1
_JKS_ALIAS = 16  # of the alias's length prefix
_JKS_SALT = b"Mighty Aphrodite"  # Java mixes it into the digest of a keystore
_SHA1 = 20
_JKS_PROTECTOR = bytes.fromhex("300e060a2b060104012a021101010500")  # AlgorithmIdentifier 1.3.6.1.4.1.42.2.17.1.1


def make(kind: Format, parts: Parts, wanted: WantedCertificate, made_at: datetime) -> bytes:
    """Return the content of a file in one format. Raises ValueError if the parts can't be read."""
    match kind:
        case Format.FULLCHAIN:
            return parts.fullchain.encode()
        case Format.COMBINED:
            return parts.combined.encode()
        case Format.DER:
            return x509.load_pem_x509_certificate(parts.certificate.encode()).public_bytes(Encoding.DER)
        case Format.PKCS12:
            return pkcs12(parts, wanted.alias, wanted.format_password, old=wanted.pkcs12_legacy)
        case Format.JKS:
            return _jks(parts, wanted.alias, wanted.format_password or DEFAULT_PASSWORD, made_at)


@lru_cache(maxsize=1024)  # opening a PKCS#12 file takes a twentieth of a second, on purpose
def difference(kind: Format, content: bytes, wanted: WantedCertificate, certificate: str) -> str:
    """Return which property of a file differs from the configuration, such as "password"; "" if none does.

    Raises ValueError.
    """
    leaf = x509.load_pem_x509_certificate(certificate.encode()).public_bytes(Encoding.DER)
    if kind is not Format.PKCS12 and leaf not in content and base64.b64encode(leaf) not in b"".join(content.split()):
        return "certificate"
    if kind is Format.JKS:
        if _jks_digest(content[:-_SHA1], wanted.format_password or DEFAULT_PASSWORD) != content[-_SHA1:]:
            return "password"
        return "" if content[_JKS_ALIAS:].startswith(_text(wanted.alias.lower())) else "alias"
    if kind is not Format.PKCS12:
        return ""
    try:
        stored = load_pkcs12(content, wanted.format_password.encode() or None).cert
    except ValueError:
        return "password"
    if stored is None or stored.certificate.public_bytes(Encoding.DER) != leaf:
        return "certificate"
    if stored.friendly_name != wanted.alias.encode():
        return "alias"
    return "encryption" if wanted.format_password and wanted.pkcs12_legacy is not (_3DES in content) else ""


def _jks(parts: Parts, alias: str, password: str, made_at: datetime) -> bytes:
    """Return a keystore in Java's old format, for programs that read nothing newer: one private key with its chain.

    The layout is that of OpenJDK's JavaKeyStore and KeyProtector; it protects the key with nothing better than SHA-1.
    """
    password_bytes = password.encode("utf-16-be")
    key_der = parts.private_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    encrypted_key = _sealed(key_der, password_bytes, os.urandom(20))
    chain = x509.load_pem_x509_certificates(parts.fullchain.encode())
    entry = struct.pack(">I", _JKS_PRIVATE_KEY) + _text(alias.lower())
    entry += (
        struct.pack(">Q", int(made_at.timestamp() * 1000)) + _counted(encrypted_key) + struct.pack(">I", len(chain))
    )
    for certificate in chain:
        entry += _text("X.509") + _counted(certificate.public_bytes(Encoding.DER))
    store = struct.pack(">III", _JKS_MAGIC, _JKS_VERSION, 1) + entry
    return store + _jks_digest(store, password)


def _jks_digest(store: bytes, password: str) -> bytes:
    return hashlib.sha1(password.encode("utf-16-be") + _JKS_SALT + store, usedforsecurity=False).digest()


def _sealed(plain: bytes, secret: bytes, salt: bytes) -> bytes:
    """Return an EncryptedPrivateKeyInfo as Java's KeyProtector does: the key XORed with a chain of SHA-1 digests."""
    keystream = b""
    digest = salt
    while len(keystream) < len(plain):
        digest = hashlib.sha1(secret + digest, usedforsecurity=False).digest()
        keystream += digest
    masked = bytes(key_byte ^ stream_byte for key_byte, stream_byte in zip(plain, keystream, strict=False))
    checksum = hashlib.sha1(secret + plain, usedforsecurity=False).digest()
    return _der(0x30, _JKS_PROTECTOR + _der(0x04, salt + masked + checksum))


def _der(tag: int, content: bytes) -> bytes:
    size = len(content)
    if size < 0x80:
        return bytes([tag, size]) + content
    length = size.to_bytes((size.bit_length() + 7) // 8)
    return bytes([tag, 0x80 | len(length)]) + length + content


def _text(text: str) -> bytes:
    encoded = text.encode()
    return struct.pack(">H", len(encoded)) + encoded


def _counted(content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + content


def new_key(key_type: str) -> str:
    """Return a new key in PEM. May take seconds: call it in a thread. Raises InvalidRequest for an unknown type."""
    return key_to_pem(make_key(parse_key_type(key_type)))


def key_format(pem: str) -> KeyFormat:
    """Return whether a PEM key is in the traditional format or in PKCS#8."""
    is_traditional = "-----BEGIN RSA PRIVATE KEY-----" in pem or "-----BEGIN EC PRIVATE KEY-----" in pem
    return KeyFormat.TRADITIONAL if is_traditional else KeyFormat.PKCS8


def formatted(pem: str, wanted: KeyFormat) -> str:
    """Return the key in `target_format`; unchanged if it has that format. Raises ValueError if it is invalid."""
    if key_format(pem) is wanted:
        return pem
    if wanted is KeyFormat.PKCS8:
        return key_to_pem(read_key(pem))
    return read_key(pem).private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()).decode()


def read_key(pem: str) -> PrivateKey:
    """Read a key. Raises ValueError if it is encrypted, or neither RSA nor ECDSA."""
    key = read_private_key(pem)
    if not isinstance(key, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey):
        raise ValueError("the key is neither an RSA nor an ECDSA key")
    return key


def key_type(pem: str) -> str:
    """Return the type as in the configuration, in lower case: `ec256`, `rsa2048`. Raises ValueError."""
    return key_type_for(encryption(read_key(pem).public_key()))


def signing_request(pem: str, domain: str, san: str) -> str:
    """Return the API's `csr`: a PEM request in base64, the domain as common name. Raises ValueError, InvalidRequest."""
    names = tuple(dict.fromkeys((parse_identifier(domain), *parse_san(san))))
    request = x509.load_der_x509_csr(make_csr(read_key(pem), names))
    return base64.b64encode(request.public_bytes(Encoding.PEM)).decode()


def made_for(pem: str, certificate: str) -> bool:
    """Return whether a certificate was issued for this key; false also if either can't be read."""
    try:
        leaf = x509.load_pem_x509_certificate(certificate.encode())
        return spki(read_key(pem)) == spki(leaf)
    except ValueError:
        return False


def asked_with(pem: str, csr: str) -> bool:
    """Return whether a CSR, in the API's form, was made with this key; false also if either can't be read."""
    try:
        return spki(read_key(pem)) == public_key_of(base64.b64decode(csr))
    except ValueError:
        return False
