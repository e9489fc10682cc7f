"""Finds the certificates, keys, CSRs and CRLs in a file, in the formats that `util/pki_files.py` lists.

That module parses and decrypts the objects with `cryptography`, which the CLI's single file can't contain. This module
recognizes an object by its first bytes, also if the rest is damaged or missing. PEM with certificates and keys needs no
more than that, so `der`, which loads pyasn1, is imported late.
"""

from __future__ import annotations

import base64
import binascii
import enum
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice
from shlex import quote
from typing import NamedTuple

from acme_manager.common.portable.der_lengths import (
    DER_INDEFINITE_LENGTH,
    DER_SEQUENCE,
    get_der_sequence_content,
    get_der_sequence_length,
)
from acme_manager.common.portable.text_files import decode_text

MAX_FILE_BYTES = 16 * 1024 * 1024
_MAX_PROBLEMS = 20

# Word processors replace runs of hyphens with longer dashes.
_PEM_BOUNDARY = re.compile(r"[-\u2010-\u2015] ?(BEGIN|END) ([A-Z0-9# ]{1,40})[-\u2010-\u2015]{0,5}")
_UNMARKED_UTF16_BOUNDARY = "\0".join("-BEGIN ")
_BASE64_ENCODED_PEM = re.compile(r"LS0tLS1CRUdJTi[A-Za-z0-9+/]+=*")
_BARE_BASE64_DER = re.compile(r"\s*M[A-Za-z0-9+/\s]{40,}+=*\s*")
_NOT_BASE64 = re.compile(r"[^A-Za-z0-9+/]")
_JSON_ESCAPE = re.compile(r"\\(?:[nrt]|u00([0-9a-fA-F]{2}))")
_COMMENT_LINE = re.compile(r"^[ \t]*+[#;].*", re.MULTILINE)
_LEGACY_ENCRYPTION_HEADERS = re.compile(r"\s*Proc-Type: 4,ENCRYPTED\s+(DEK-Info: [\w-]+,[0-9A-Fa-f]+)")

_SERVER_PURPOSE_OIDS = frozenset({"1.3.6.1.5.5.7.3.1", "2.5.29.37.0"})  # serverAuth, any purpose
_PKCS7_START = bytes.fromhex("06092a864886f70d010702")  # the OID of signedData
_PKCS12_START = bytes.fromhex("02010330")  # version 3, then a sequence
_PRIVATE_KEY_STARTS = (bytes.fromhex("020100"), bytes.fromhex("020101"))  # the versions of PKCS#1, PKCS#8 and SEC 1
_PASSWORD_ENCRYPTION_OIDS = (bytes.fromhex("06092a864886f70d0105"), bytes.fromhex("060a2a864886f70d010c01"))
_JAVA_KEYSTORE_MAGICS = (bytes.fromhex("feedfeed"), bytes.fromhex("cececece"))
_ARCHIVE_MAGICS = (b"PK\x03\x04", b"\x1f\x8b")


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


_KIND_BY_FIELD_TAGS = {  # of the signed part (RFC 5280 and RFC 2986)
    re.compile(rb"\xa0?\x02\x30{5}"): PkiObjectKind.CERTIFICATE,
    re.compile(rb"\x02\x30\x30\xa0"): PkiObjectKind.CSR,
    re.compile(rb"\x02?\x30\x30[\x17\x18]"): PkiObjectKind.CRL,
}
_MAX_IDENTIFYING_FIELDS = 7


class EncodedPkiObject(NamedTuple):
    """One encoded object in a file."""

    kind: PkiObjectKind
    der: bytes  # empty if the PEM block is incomplete
    pem_label: str = ""
    encryption_header: str = ""  # `DEK-Info: …` of a private key in OpenSSL's traditional encrypted format
    trust_settings: bytes = b""  # follow the certificate in OpenSSL's TRUSTED CERTIFICATE


class EncodedPkiFile:
    """The unparsed objects in one file. `problems` describes the parts that can't be read."""

    def __init__(self, content: bytes, *, name: str = "FILE", reads_keystores: bool = False) -> None:
        self.problems: list[str] = []
        self.content = content
        self._name = name
        self._reads_keystores = reads_keystores

    def require_pem_blocks(self, label: str, *, needs_order: bool = False) -> list[str]:
        """Return the objects that belong under a PEM label, each in PEM. Raises PkiFileError.

        A certificate that the file distrusts for servers is left out, because plain PEM would lose that mark.
        """
        kind = _KIND_BY_PEM_LABEL[label]
        blocks = list(self._iter_complete_blocks(kind))
        objects = [block.der for block in blocks if not _rejects_servers(block)]
        if blocks and not objects:
            raise PkiFileError("contains only certificates that are marked as distrusted")
        if kind is PkiObjectKind.CERTIFICATE:
            for bundle in self._iter_complete_blocks(PkiObjectKind.PKCS7):
                objects += read_pkcs7_certificates(bundle.der)
                if needs_order and len(objects) > 1:
                    raise PkiFileError("is a PKCS#7 bundle of several certificates. Use a file with one certificate")
        if not objects or self.problems:
            raise PkiFileError(self.explain_missing(kind))
        return [encode_pem_block(label, der) for der in objects]

    @property
    def may_contain_private_key(self) -> bool:
        """Whether the file has a private key or a PKCS#12 keystore. Nothing is decrypted to find that out."""
        return any(block.kind in {PkiObjectKind.PRIVATE_KEY, PkiObjectKind.PKCS12} for block in self._blocks)

    @cached_property
    def csrs(self) -> Sequence[bytes]:
        """The CSRs in DER. They are not parsed here, because old clients write a version that the parser refuses."""
        return [block.der for block in self._iter_complete_blocks(PkiObjectKind.CSR)]

    def explain_missing(self, kind: PkiObjectKind) -> str:
        """Explain why the file yields no object of this kind, in words that follow the file's name."""
        other_kinds = dict.fromkeys(block.kind.value for block in self._blocks if block.kind is not kind)
        if self.problems:
            return self.problems[0]
        if other_kinds:
            return f"contains a {' and a '.join(other_kinds)}, but no {kind.value}"
        if not self.content.strip():
            return "is empty"
        formats = "PEM, DER, PKCS#7 or PKCS#12" if self._reads_keystores else "PEM, DER or PKCS#7"
        return f"contains no {kind.value} in {formats} format"

    def _iter_complete_blocks(self, *kinds: PkiObjectKind) -> Iterator[EncodedPkiObject]:
        """Yield the blocks of these kinds. An incomplete block is a problem only for a caller that needs its kind."""
        for block in self._blocks:
            if block.kind not in kinds:
                continue
            if block.der:
                yield block
            else:
                self._add_problem(f"contains an incomplete {block.kind.value}. Copy all lines from BEGIN to END again")

    @cached_property
    def _blocks(self) -> Sequence[EncodedPkiObject]:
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
        if get_der_sequence_length(content) == len(content):
            blocks = list(_iter_der_blocks(content))
            if blocks:
                return blocks
        text = _decode_and_normalize_text(content)
        if _UNMARKED_UTF16_BOUNDARY in text:  # PowerShell's >> appends such text, which must not be skipped silently
            self._add_problem("contains UTF-16 text without a byte order mark. Save the file as UTF-8")
            return ()
        if _PEM_BOUNDARY.search(text):
            return list(self._iter_pem_blocks(text))
        if _BARE_BASE64_DER.fullmatch(text):
            content = _decode_base64(text)
        if _is_truncated_der(content):
            self._add_problem("is incomplete: its end is missing. Copy or export the whole file again")
            return ()
        return list(_iter_der_blocks(content))

    def _iter_pem_blocks(self, text: str) -> Iterator[EncodedPkiObject]:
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
                yield EncodedPkiObject(kind, _decode_base64(body[headers.end() :]), label, headers[1])
                continue
            der = _decode_base64(body)
            length = get_der_sequence_length(der)
            if length is None or length > len(der):
                yield EncodedPkiObject(kind, b"", label)
                continue
            if get_der_sequence_content(der).startswith(_PKCS7_START):  # Active Directory labels PKCS#7 as CERTIFICATE
                kind = PkiObjectKind.PKCS7
            yield EncodedPkiObject(kind, der[:length], label, trust_settings=der[length:])

    def _add_problem(self, problem: str) -> None:
        if problem not in self.problems and len(self.problems) < _MAX_PROBLEMS:
            self.problems.append(problem)

    def _format_converted_file_name(self, extension: str) -> str:
        """Return the name of a converted copy, quoted for a shell."""
        return quote(f"{self._name}.{extension}")


def encode_pem_block(label: str, der: bytes, headers: str = "") -> str:
    """Return DER data as a PEM block."""
    encoded = base64.b64encode(der).decode()
    lines = "".join(f"{encoded[start : start + 64]}\n" for start in range(0, len(encoded), 64))
    return f"-----BEGIN {label}-----\n{headers}{lines}-----END {label}-----\n"


def _decode_and_normalize_text(content: bytes) -> str:
    """Return the text of a file without comment lines, and with PEM in JSON strings or in base64 unwrapped."""
    text = decode_text(content, errors="replace")  # comments may be in any encoding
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


def _is_truncated_der(content: bytes) -> bool:
    length = get_der_sequence_length(content)
    if length is None or content[1] < DER_INDEFINITE_LENGTH:  # may be text that starts with "0"
        return False
    return length > len(content)


def is_encrypted_pkcs8(der: bytes) -> bool:
    """Return True for a private key in PKCS#8 that needs a password."""
    return get_der_sequence_content(get_der_sequence_content(der)).startswith(_PASSWORD_ENCRYPTION_OIDS)


def _iter_der_blocks(content: bytes) -> Iterator[EncodedPkiObject]:
    """Yield the objects in binary data. Several may follow each other, as after `cat *.cer`."""
    remaining = memoryview(content)
    while (length := get_der_sequence_length(remaining)) is not None:
        der = bytes(remaining[:length])
        kind = _detect_der_object_kind(der)
        if kind is None:
            return
        yield EncodedPkiObject(kind, der)
        remaining = remaining[length:]


def _detect_der_object_kind(der: bytes) -> PkiObjectKind | None:
    content = get_der_sequence_content(der)
    if content.startswith(_PKCS7_START):
        return PkiObjectKind.PKCS7
    if content.startswith(_PKCS12_START):
        return PkiObjectKind.PKCS12
    if content.startswith(_PRIVATE_KEY_STARTS) or is_encrypted_pkcs8(der):
        return PkiObjectKind.PRIVATE_KEY
    from acme_manager.common.portable.der import iter_der_elements  # noqa: PLC0415

    tags = bytearray()
    with suppress(ValueError):
        for field in islice(iter_der_elements(get_der_sequence_content(content)), _MAX_IDENTIFYING_FIELDS):
            tags.append(field[0])
    return next((kind for pattern, kind in _KIND_BY_FIELD_TAGS.items() if pattern.match(tags)), None)


def read_pkcs7_certificates(der: bytes) -> list[bytes]:
    """Return the certificates of a PKCS#7 bundle in DER. Raises PkiFileError."""
    from acme_manager.common.portable.der import list_pkcs7_certificates  # noqa: PLC0415

    try:
        entries = list_pkcs7_certificates(der)
    except ValueError:
        raise PkiFileError("contains a PKCS#7 bundle that is damaged, or of an unsupported type") from None
    return [entry for entry in entries if entry[0] == DER_SEQUENCE]  # the others are attribute certificates


def _rejects_servers(block: EncodedPkiObject) -> bool:
    """Return True if OpenSSL's trust settings reject a certificate for TLS servers, or can't be read."""
    if not block.trust_settings:
        return False
    from acme_manager.common.portable.der import list_rejected_purposes  # noqa: PLC0415

    try:
        return not _SERVER_PURPOSE_OIDS.isdisjoint(list_rejected_purposes(block.trust_settings))
    except ValueError:
        return block.pem_label == "TRUSTED CERTIFICATE"  # under other labels, text may follow a block without END
