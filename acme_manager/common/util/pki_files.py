"""Reads certificates, private keys, CSRs and CRLs from files and pasted text.

Every option, command and upload that takes such a file uses this module, so they all accept the same formats:

- PEM, also indented, quoted in a mail, in UTF-16, inside JSON, or base64-encoded as in a Kubernetes Secret
- DER, also as bare base64
- PKCS#7 (`.p7b`), in PEM or DER
- PKCS#12 (`.pfx`, `.p12`)

The format is detected from the content, never from the file name.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from shlex import quote
from typing import NamedTuple, TypeVar

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import pkcs12

from acme_manager.common.portable.pki_blocks import (
    MAX_FILE_BYTES,
    EncodedPkiFile,
    EncodedPkiObject,
    PkiFileError,
    PkiObjectKind,
    encode_pem_block,
    is_encrypted_pkcs8,
    read_pkcs7_certificates,
)

T = TypeVar("T")

_MAX_CHAIN_LENGTH = 10

_RC2_OID = bytes.fromhex("2a864886f70d010c0106")  # OpenSSL 3 needs -legacy for this cipher
_PARSE_ERRORS = (ValueError, TypeError, UnsupportedAlgorithm, InternalError, x509.InvalidVersion)


class PrivateKeyEntry(NamedTuple):
    """A private key, and its unencrypted PEM. A key that was in OpenSSL's traditional format keeps that format."""

    key: PrivateKeyTypes
    pem: str


class PkiFile(EncodedPkiFile):
    """The contents of one file.

    The properties return everything that can be read and never raise. They add what can't be read to `problems`. The
    `require_…` methods raise PkiFileError instead.

    Decrypting takes as long as the file's author chose, so pass `decrypt=False` for content that was uploaded.
    """

    def __init__(self, content: bytes, *, name: str = "FILE", password: str = "", decrypt: bool = True) -> None:
        super().__init__(content, name=name, reads_keystores=decrypt)
        self.needs_password = False
        self._password = password.encode()
        self._decrypt = decrypt

    @classmethod
    def read(cls, path: str | Path, *, password: str = "") -> PkiFile:
        """Read a file from disk. Raises OSError."""
        with Path(path).open("rb") as file:
            return cls(file.read(MAX_FILE_BYTES + 1), name=str(path), password=password)

    @cached_property
    def certificates(self) -> Sequence[x509.Certificate]:
        """The certificates in file order. Those of a PKCS#7 or PKCS#12 file, which has no order, are leaf first."""
        certificates: list[x509.Certificate] = []
        for block in self._iter_complete_blocks(PkiObjectKind.CERTIFICATE, PkiObjectKind.PKCS7):
            if block.kind is PkiObjectKind.CERTIFICATE:
                certificates += self._parse_block(block, x509.load_der_x509_certificate)
            else:
                for bundle in self._parse_block(block, _load_pkcs7_certificates):
                    certificates += sort_chain_leaf_first(bundle)
        for keystore in self._keystores:
            entries = [keystore.cert, *keystore.additional_certs]
            certificates += sort_chain_leaf_first([entry.certificate for entry in entries if entry is not None])
        return certificates

    @cached_property
    def private_keys(self) -> Sequence[PrivateKeyEntry]:
        """The private keys. Checking an RSA key takes up to a few hundred milliseconds."""
        entries = []
        for block in self._iter_complete_blocks(PkiObjectKind.PRIVATE_KEY):
            entries += [_make_private_key_entry(key, block.pem_label) for key in self._load_private_key(block)]
        entries += [_make_private_key_entry(keystore.key) for keystore in self._keystores if keystore.key is not None]
        return entries

    @cached_property
    def crls(self) -> Sequence[x509.CertificateRevocationList]:
        """The certificate revocation lists."""
        blocks = self._iter_complete_blocks(PkiObjectKind.CRL)
        return [crl for block in blocks for crl in self._parse_block(block, x509.load_der_x509_crl)]

    def require_certificates(self) -> Sequence[x509.Certificate]:
        """Return the certificates. Raises PkiFileError if there are none, or if a part of the file is damaged."""
        if not self.certificates or self.problems:
            raise PkiFileError(self.explain_missing(PkiObjectKind.CERTIFICATE))
        return self.certificates

    def require_private_key(self) -> PrivateKeyEntry:
        """Return the first private key. Raises PkiFileError if there is none."""
        if not self.private_keys:
            raise PkiFileError(self.explain_missing(PkiObjectKind.PRIVATE_KEY))
        return self.private_keys[0]

    def _parse_block(self, block: EncodedPkiObject, load: Callable[[bytes], T]) -> list[T]:
        """Return the parsed object in a list, or an empty list if the block is damaged."""
        try:
            with warnings.catch_warnings(action="ignore"):  # about BER, and negative serial numbers of devices
                return [load(block.der)]
        except _PARSE_ERRORS:
            self._add_problem(f"contains a {block.kind.value} that is damaged, or of an unsupported type")
            return []

    def _load_private_key(self, block: EncodedPkiObject) -> list[PrivateKeyTypes]:
        if not block.encryption_header and not is_encrypted_pkcs8(block.der):
            return self._parse_block(block, lambda der: serialization.load_der_private_key(der, None))
        if self._decrypt and self._password:
            with suppress(*_PARSE_ERRORS):
                return [_decrypt_private_key(block, self._password)]
        self._add_password_problem("contains a private key that is protected by a password", "openssl pkey")
        return []

    @cached_property
    def _keystores(self) -> Sequence[pkcs12.PKCS12KeyAndCertificates]:
        blocks = self._iter_complete_blocks(PkiObjectKind.PKCS12)
        return [keystore for block in blocks for keystore in self._open_keystore(block.der)]

    def _open_keystore(self, der: bytes) -> list[pkcs12.PKCS12KeyAndCertificates]:
        if not self._decrypt:
            self._add_problem("is a PKCS#12 keystore, which may contain a private key. Send only the certificates")
            return []
        for password in dict.fromkeys((self._password or None, None)):
            with suppress(*_PARSE_ERRORS), warnings.catch_warnings(action="ignore"):
                return [pkcs12.load_pkcs12(der, password)]
        command = "openssl pkcs12 -nodes -legacy" if _RC2_OID in der else "openssl pkcs12 -nodes"
        self._add_password_problem("is a PKCS#12 keystore that is protected by a password", command)
        return []

    def _add_password_problem(self, description: str, command: str) -> None:
        self.needs_password = True
        if self._password:
            self._add_problem(f"{description}, and the given password is wrong")
            return
        command = f"{command} -in {quote(self._name)} -out {self._format_converted_file_name('pem')}"
        self._add_problem(f"{description}. Use a copy without a password: {command}")


def sort_chain_leaf_first(certificates: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return a chain with its leaf first and each certificate followed by its issuer. Other certificates come last."""
    try:
        with warnings.catch_warnings(action="ignore"):  # about names that break the standard's length limits
            by_subject = {certificate.subject: certificate for certificate in certificates}
            issuers = {certificate.issuer for certificate in certificates if certificate.issuer != certificate.subject}
            chain = [certificate for certificate in certificates if certificate.subject not in issuers][:1]
            while 0 < len(chain) < _MAX_CHAIN_LENGTH and chain[-1].issuer in by_subject:
                chain.append(by_subject.pop(chain[-1].issuer))
    except (*_PARSE_ERRORS, KeyError):  # names are parsed only when they are used
        chain = []
    return list(dict.fromkeys([*chain, *certificates]))


def to_pem(objects: Sequence[x509.Certificate | x509.CertificateRevocationList]) -> str:
    """Return certificates and CRLs as one PEM text."""
    return "".join(item.public_bytes(serialization.Encoding.PEM).decode() for item in objects)


def _make_private_key_entry(key: PrivateKeyTypes, pem_label: str = "") -> PrivateKeyEntry:
    key_format = serialization.PrivateFormat.PKCS8
    if pem_label in {"RSA PRIVATE KEY", "EC PRIVATE KEY"}:
        key_format = serialization.PrivateFormat.TraditionalOpenSSL
    try:
        pem = key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption())
    except ValueError:  # the label is wrong, and this type of key has no traditional format
        return _make_private_key_entry(key)
    return PrivateKeyEntry(key, pem.decode())


def _decrypt_private_key(block: EncodedPkiObject, password: bytes) -> PrivateKeyTypes:
    if not block.encryption_header:
        return serialization.load_der_private_key(block.der, password)
    pem = encode_pem_block(block.pem_label, block.der, f"Proc-Type: 4,ENCRYPTED\n{block.encryption_header}\n\n")
    return serialization.load_pem_private_key(pem.encode(), password)


def _load_pkcs7_certificates(der: bytes) -> list[x509.Certificate]:
    return [x509.load_der_x509_certificate(certificate) for certificate in read_pkcs7_certificates(der)]
