"""Reads certificates, private keys, CSRs and CRLs from files and pasted text.

Every option, command and upload that takes such a file uses this module, so they all accept the same formats:

- PEM, also indented, quoted in a mail, in UTF-16, inside JSON, or base64-encoded as in a Kubernetes Secret
- DER, also as bare base64
- PKCS#7 (`.p7b`), in PEM or DER
- PKCS#12 (`.pfx`, `.p12`)

The format is detected from the content, never from the file name.
"""

from __future__ import annotations

import base64
import binascii
import enum
import re
import warnings
from collections.abc import Callable, Iterator, Sequence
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

from acme_manager.common.util.files import convert_utf16_to_utf8

T = TypeVar("T")

MAX_FILE_BYTES = 16 * 1024 * 1024
_MAX_PROBLEMS = 20
_MAX_CHAIN_LENGTH = 10

# Word processors replace runs of hyphens with longer dashes.
_PEM_BOUNDARY = re.compile(r"[-\u2010-\u2015] ?(BEGIN|END) ([A-Z0-9# ]{1,40})[-\u2010-\u2015]{0,5}")
_BASE64_ENCODED_PEM = re.compile(r"LS0tLS1CRUdJTi[A-Za-z0-9+/]+=*")
_BARE_BASE64_DER = re.compile(r"\s*M[A-Za-z0-9+/\s]{40,}+=*\s*")
_NOT_BASE64 = re.compile(r"[^A-Za-z0-9+/]")
_JSON_ESCAPE = re.compile(r"\\(?:[nrt]|u00([0-9a-fA-F]{2}))")
_COMMENT_LINE = re.compile(r"^[ \t]*+[#;].*", re.MULTILINE)
_LEGACY_ENCRYPTION_HEADERS = re.compile(r"\s*Proc-Type: 4,ENCRYPTED\s+(DEK-Info: [\w-]+,[0-9A-Fa-f]+)")

_DER_SEQUENCE = 0x30
_DER_INDEFINITE_LENGTH = 0x80  # BER, which Windows writes in PKCS#7 and PKCS#12
_PKCS7_START = bytes.fromhex("06092a864886f70d010702")  # the OID of signedData
_PKCS12_START = bytes.fromhex("02010330")  # version 3, then a sequence
_PRIVATE_KEY_STARTS = (bytes.fromhex("020100"), bytes.fromhex("020101"))  # the versions of PKCS#1, PKCS#8 and SEC 1
_PASSWORD_ENCRYPTION_OIDS = (bytes.fromhex("06092a864886f70d0105"), bytes.fromhex("060a2a864886f70d010c01"))
_RC2_OID = bytes.fromhex("2a864886f70d010c0106")  # OpenSSL 3 needs -legacy for this cipher
_JAVA_KEYSTORE_MAGICS = (bytes.fromhex("feedfeed"), bytes.fromhex("cececece"))
_ARCHIVE_MAGICS = (b"PK\x03\x04", b"\x1f\x8b")

_PARSE_ERRORS = (ValueError, TypeError, UnsupportedAlgorithm, InternalError, x509.InvalidVersion)


class PkiFileError(ValueError):
    """A file lacks the required content. The message continues a sentence that starts with the file's name."""


class PkiObjectKind(enum.Enum):
    """The kinds of objects that a file can contain. The values are used in messages."""

    CERTIFICATE = "certificate"
    PRIVATE_KEY = "private key"
    CSR = "certificate signing request (CSR)"
    CRL = "certificate revocation list (CRL)"
    PKCS7 = "PKCS#7 bundle"
    PKCS12 = "PKCS#12 keystore"


_KIND_BY_PEM_LABEL = {
    "CERTIFICATE": PkiObjectKind.CERTIFICATE,
    "X509 CERTIFICATE": PkiObjectKind.CERTIFICATE,
    "TRUSTED CERTIFICATE": PkiObjectKind.CERTIFICATE,
    "PRIVATE KEY": PkiObjectKind.PRIVATE_KEY,
    "RSA PRIVATE KEY": PkiObjectKind.PRIVATE_KEY,
    "EC PRIVATE KEY": PkiObjectKind.PRIVATE_KEY,
    "ENCRYPTED PRIVATE KEY": PkiObjectKind.PRIVATE_KEY,
    "CERTIFICATE REQUEST": PkiObjectKind.CSR,
    "NEW CERTIFICATE REQUEST": PkiObjectKind.CSR,
    "X509 CRL": PkiObjectKind.CRL,
    "PKCS7": PkiObjectKind.PKCS7,
    "PKCS #7 SIGNED DATA": PkiObjectKind.PKCS7,
    "CMS": PkiObjectKind.PKCS7,
    "PKCS12": PkiObjectKind.PKCS12,
}


class _EncodedPkiObject(NamedTuple):
    """One encoded object in a file."""

    kind: PkiObjectKind
    der: bytes  # empty if the PEM block is incomplete
    pem_label: str = ""
    encryption_header: str = ""  # `DEK-Info: …` of a private key in OpenSSL's traditional encrypted format


class PrivateKeyEntry(NamedTuple):
    """A private key, and its unencrypted PEM. A key that was in OpenSSL's traditional format keeps that format."""

    key: PrivateKeyTypes
    pem: str


class PkiFile:
    """The contents of one file.

    The properties return everything that can be read and never raise. They add what can't be read to `problems`. The
    `require_…` methods raise PkiFileError instead.

    Decrypting takes as long as the file's author chose, so pass `decrypt=False` for content that was uploaded.
    """

    def __init__(self, content: bytes, *, name: str = "FILE", password: str = "", decrypt: bool = True) -> None:
        self.problems: list[str] = []
        self.needs_password = False
        self.content = content
        self._name = name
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

    @property
    def may_contain_private_key(self) -> bool:
        """Whether the file has a private key or a PKCS#12 keystore. Nothing is decrypted to find that out."""
        return any(block.kind in {PkiObjectKind.PRIVATE_KEY, PkiObjectKind.PKCS12} for block in self._blocks)

    @cached_property
    def csrs(self) -> Sequence[bytes]:
        """The CSRs in DER. They are not parsed here, because old clients write a version that the parser refuses."""
        return [block.der for block in self._iter_complete_blocks(PkiObjectKind.CSR)]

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

    def explain_missing(self, kind: PkiObjectKind) -> str:
        """Explain why the file yields no object of this kind, in words that follow the file's name."""
        other_kinds = dict.fromkeys(block.kind.value for block in self._blocks if block.kind is not kind)
        if self.problems:
            return self.problems[0]
        if other_kinds:
            return f"contains a {' and a '.join(other_kinds)}, but no {kind.value}"
        if not self.content.strip():
            return "is empty"
        formats = "PEM, DER, PKCS#7 or PKCS#12" if self._decrypt else "PEM, DER or PKCS#7"
        return f"contains no {kind.value} in {formats} format"

    def _iter_complete_blocks(self, *kinds: PkiObjectKind) -> Iterator[_EncodedPkiObject]:
        """Yield the blocks of these kinds. An incomplete block is a problem only for a caller that needs its kind."""
        for block in self._blocks:
            if block.kind not in kinds:
                continue
            if block.der:
                yield block
            else:
                self._add_problem(f"contains an incomplete {block.kind.value}. Copy all lines from BEGIN to END again")

    @cached_property
    def _blocks(self) -> Sequence[_EncodedPkiObject]:
        content = self.content
        if len(content) > MAX_FILE_BYTES:
            self._add_problem(f"is larger than the limit of {MAX_FILE_BYTES >> 20} MiB")
            return ()
        if content.startswith(_JAVA_KEYSTORE_MAGICS):
            command = (
                f"keytool -importkeystore -srckeystore {quote(self._name)} -destkeystore "
                f"{self._format_converted_file_name('p12')}"
            )
            self._add_problem(f"is a Java keystore (JKS), which is not supported. Convert it to PKCS#12: {command}")
            return ()
        if content.startswith(_ARCHIVE_MAGICS):
            self._add_problem("is a ZIP or gzip archive. Unpack it, and use the files that it contains")
            return ()
        if _get_der_sequence_length(content) == len(content):
            blocks = list(_iter_der_blocks(content))
            if blocks:
                return blocks
        text = _decode_and_normalize_text(content)
        if _PEM_BOUNDARY.search(text):
            return list(self._iter_pem_blocks(text))
        if _BARE_BASE64_DER.fullmatch(text):
            content = _decode_base64(text)
        if _is_truncated_der(content):
            self._add_problem("is incomplete: its end is missing. Copy or export the whole file again")
            return ()
        return list(_iter_der_blocks(content))

    def _iter_pem_blocks(self, text: str) -> Iterator[_EncodedPkiObject]:
        """Yield the blocks of a PEM text. A missing END line is tolerated if the data is complete."""
        boundaries = list(_PEM_BOUNDARY.finditer(text))
        ends = [boundary.start() for boundary in boundaries[1:]] + [len(text)]
        for boundary, end in zip(boundaries, ends, strict=True):
            label = boundary[2].strip()
            if boundary[1] != "BEGIN":
                continue
            if label == "OPENSSH PRIVATE KEY":
                self._add_problem("contains an OpenSSH private key, which is for SSH and can't be used for TLS")
            if label not in _KIND_BY_PEM_LABEL:
                continue
            kind = _KIND_BY_PEM_LABEL[label]
            body = text[boundary.end() : end]
            if headers := _LEGACY_ENCRYPTION_HEADERS.match(body):
                yield _EncodedPkiObject(kind, _decode_base64(body[headers.end() :]), label, headers[1])
                continue
            der = _decode_base64(body)
            length = _get_der_sequence_length(der)
            if length is None or length > len(der):
                yield _EncodedPkiObject(kind, b"", label)
                continue
            if _get_der_sequence_content(der).startswith(_PKCS7_START):  # Active Directory labels PKCS#7 as CERTIFICATE
                kind = PkiObjectKind.PKCS7
            # A TRUSTED CERTIFICATE has OpenSSL's settings after its end.
            yield _EncodedPkiObject(kind, der[:length], label)

    def _parse_block(self, block: _EncodedPkiObject, load: Callable[[bytes], T]) -> list[T]:
        """Return the parsed object in a list, or an empty list if the block is damaged."""
        try:
            with warnings.catch_warnings(action="ignore"):  # about BER, and negative serial numbers of devices
                return [load(block.der)]
        except _PARSE_ERRORS:
            self._add_problem(f"contains a {block.kind.value} that is damaged, or of an unsupported type")
            return []

    def _load_private_key(self, block: _EncodedPkiObject) -> list[PrivateKeyTypes]:
        if not block.encryption_header and not _is_encrypted_pkcs8(block.der):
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

    def _add_problem(self, problem: str) -> None:
        if problem not in self.problems and len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(problem)

    def _format_converted_file_name(self, extension: str) -> str:
        """Return the name of a converted copy, quoted for a shell."""
        return quote(f"{self._name}.{extension}")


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


def encode_pem_block(label: str, der: bytes, headers: str = "") -> str:
    """Return DER data as a PEM block."""
    encoded = base64.b64encode(der).decode()
    lines = "".join(f"{encoded[start : start + 64]}\n" for start in range(0, len(encoded), 64))
    return f"-----BEGIN {label}-----\n{headers}{lines}-----END {label}-----\n"


def _make_private_key_entry(key: PrivateKeyTypes, pem_label: str = "") -> PrivateKeyEntry:
    key_format = serialization.PrivateFormat.PKCS8
    if pem_label in {"RSA PRIVATE KEY", "EC PRIVATE KEY"}:
        key_format = serialization.PrivateFormat.TraditionalOpenSSL
    try:
        pem = key.private_bytes(serialization.Encoding.PEM, key_format, serialization.NoEncryption())
    except ValueError:  # the label is wrong, and this type of key has no traditional format
        return _make_private_key_entry(key)
    return PrivateKeyEntry(key, pem.decode())


def _decrypt_private_key(block: _EncodedPkiObject, password: bytes) -> PrivateKeyTypes:
    if not block.encryption_header:
        return serialization.load_der_private_key(block.der, password)
    pem = encode_pem_block(block.pem_label, block.der, f"Proc-Type: 4,ENCRYPTED\n{block.encryption_header}\n\n")
    return serialization.load_pem_private_key(pem.encode(), password)


def _decode_and_normalize_text(content: bytes) -> str:
    """Return the text of a file without comment lines, and with PEM in JSON strings or in base64 unwrapped."""
    with suppress(UnicodeDecodeError):
        content = convert_utf16_to_utf8(content)
    text = content.replace(b"\0", b"").decode("utf-8-sig", errors="replace")  # NUL: UTF-16 without a byte order mark
    text = _COMMENT_LINE.sub("", text.replace("\r", "\n"))  # a certificate that is commented out must not be used
    text = _JSON_ESCAPE.sub(lambda escape: chr(int(escape[1], 16)) if escape[1] else "\n", text)
    if text.lstrip().startswith("LS0t") and not _PEM_BOUNDARY.search(text):  # `base64` breaks its output into lines
        text = "".join(text.split())
    return _BASE64_ENCODED_PEM.sub(lambda encoded: _decode_base64(encoded[0]).decode(errors="replace"), text)


def _decode_base64(text: str) -> bytes:
    """Decode base64, ignoring all other characters and missing padding. Damaged input gives fewer bytes."""
    digits = _NOT_BASE64.sub("", text)
    try:
        return base64.b64decode(digits + "==")
    except binascii.Error:  # a single digit is left over
        return base64.b64decode(digits[:-1])


def _get_der_header_length(der: bytes | memoryview) -> int:
    """Return the number of bytes in the tag and length of the first DER element."""
    return 2 + (der[1] & 0x7F if der[1] > _DER_INDEFINITE_LENGTH else 0)


def _get_der_sequence_length(der: bytes | memoryview) -> int | None:
    """Return the total length that the leading DER sequence declares, or None if the data starts with no sequence."""
    if len(der) < 4 or der[0] != _DER_SEQUENCE or _get_der_header_length(der) > 6:
        return None
    if der[1] == _DER_INDEFINITE_LENGTH:
        return len(der)
    if der[1] < _DER_INDEFINITE_LENGTH:
        return 2 + der[1]
    return _get_der_header_length(der) + int.from_bytes(der[2 : _get_der_header_length(der)])


def _get_der_sequence_content(sequence: bytes) -> bytes:
    """Return the content of a DER sequence, or nothing if the data starts with no sequence."""
    return b"" if _get_der_sequence_length(sequence) is None else sequence[_get_der_header_length(sequence) :]


def _is_truncated_der(content: bytes) -> bool:
    length = _get_der_sequence_length(content)
    if length is None or content[1] < _DER_INDEFINITE_LENGTH:  # may be text that starts with "0"
        return False
    return length > len(content)


def _is_encrypted_pkcs8(der: bytes) -> bool:
    return _get_der_sequence_content(_get_der_sequence_content(der)).startswith(_PASSWORD_ENCRYPTION_OIDS)


def _iter_der_blocks(content: bytes) -> Iterator[_EncodedPkiObject]:
    """Yield the objects in binary data. Several may follow each other, as after `cat *.cer`."""
    remaining = memoryview(content)
    while (length := _get_der_sequence_length(remaining)) is not None:
        der = bytes(remaining[:length])
        kind = _detect_der_object_kind(der)
        if kind is None:
            return
        yield _EncodedPkiObject(kind, der)
        remaining = remaining[length:]


def _detect_der_object_kind(der: bytes) -> PkiObjectKind | None:
    content = _get_der_sequence_content(der)
    if content.startswith(_PKCS7_START):
        return PkiObjectKind.PKCS7
    if content.startswith(_PKCS12_START):
        return PkiObjectKind.PKCS12
    if content.startswith(_PRIVATE_KEY_STARTS) or _is_encrypted_pkcs8(der):
        return PkiObjectKind.PRIVATE_KEY
    loaders = (
        (PkiObjectKind.CERTIFICATE, x509.load_der_x509_certificate),
        (PkiObjectKind.CSR, x509.load_der_x509_csr),
        (PkiObjectKind.CRL, x509.load_der_x509_crl),
    )
    for kind, load in loaders:
        try:
            with warnings.catch_warnings(action="ignore"):
                load(der)
        except x509.InvalidVersion:
            return kind
        except ValueError:
            continue
        return kind
    return None


def _load_pkcs7_certificates(der: bytes) -> list[x509.Certificate]:
    from cryptography.hazmat.primitives.serialization import pkcs7  # noqa: PLC0415 slow to import, and rarely needed

    return pkcs7.load_der_pkcs7_certificates(der)
