"""Reads a few fields of certificates and CSRs, without `cryptography`, which a portable single file can't contain.

Nothing is verified here. All functions raise ValueError for malformed input.
"""

from __future__ import annotations

import base64
import re
from typing import NamedTuple

_INTEGER = 0x02
_BIT_STRING = 0x03
_SEQUENCE = 0x30
_VERSION = 0xA0
_CSR_ATTRIBUTES = 0xA0
_EXTENSIONS = 0xA3
_LONG_LENGTH = 0x80
_SUBJECT_ALT_NAME_OID = bytes.fromhex("551d11")


class _Element(NamedTuple):
    tag: int
    content: bytes
    encoded: bytes


class CertificateFields(NamedTuple):
    """Fields of a certificate. `names` has the alternative names, or else the subject. Names and key are in DER."""

    serial_number: int
    public_key: bytes
    names: frozenset[bytes]


def decode_pem(content: bytes, label: bytes = b"CERTIFICATE") -> bytes:
    """Return the DER in the first PEM block whose label matches a pattern."""
    block = re.search(rb"-----BEGIN %b-----([^-]+)-----END " % label, content)
    if block is None:
        raise ValueError("no such PEM block")
    return base64.b64decode(block[1])


def parse_certificate(der: bytes) -> CertificateFields:
    """Return the fields of a certificate (RFC 5280, section 4.1)."""
    fields = _split_signed_fields(der)
    if fields and fields[0].tag == _VERSION:
        del fields[0]
    serial_number, _algorithm, _issuer, _validity, subject, public_key, *optional_fields = fields
    if serial_number.tag != _INTEGER or public_key.tag != _SEQUENCE:
        raise ValueError("not a certificate")
    names = [subject]
    if optional_fields and optional_fields[-1].tag == _EXTENSIONS:
        for extension in _split_sequence(optional_fields[-1].content):
            identifier, *_critical, value = _split_elements(extension.content)
            if identifier.content == _SUBJECT_ALT_NAME_OID:
                names = _split_sequence(value.content)
    return CertificateFields(
        int.from_bytes(serial_number.content, signed=True),
        public_key.encoded,
        frozenset(name.encoded for name in names),
    )


def check_csr(content: bytes) -> None:
    """Raise ValueError unless PEM or DER content has the structure of a CSR (RFC 2986, section 4)."""
    der = decode_pem(content, b"(?:NEW )?CERTIFICATE REQUEST") if b"-----BEGIN" in content else content
    if [field.tag for field in _split_signed_fields(der)] != [_INTEGER, _SEQUENCE, _SEQUENCE, _CSR_ATTRIBUTES]:
        raise ValueError("not a CSR")


def _split_signed_fields(der: bytes) -> list[_Element]:
    signed, _algorithm, signature = _split_sequence(der)
    if signature.tag != _BIT_STRING:
        raise ValueError("no signature")
    return _split_sequence(signed.encoded)


def _split_sequence(der: bytes) -> list[_Element]:
    (sequence,) = _split_elements(der)
    if sequence.tag != _SEQUENCE:
        raise ValueError("not a sequence")
    return _split_elements(sequence.content)


def _split_elements(der: bytes) -> list[_Element]:
    elements = []
    position = 0
    while position < len(der):
        start = position + 2
        tag, length = der[position:start]
        # OpenSSL accepts BER's indefinite lengths and long tags, with which a certificate could show another key here.
        if length == _LONG_LENGTH or tag & 0x1F == 0x1F:
            raise ValueError("not DER")
        if length > _LONG_LENGTH:
            length_bytes = length - _LONG_LENGTH
            length = int.from_bytes(der[start : start + length_bytes])
            start += length_bytes
        end = start + length
        if end > len(der):
            raise ValueError("truncated")
        elements.append(_Element(tag, der[start:end], der[position:end]))
        position = end
    return elements
