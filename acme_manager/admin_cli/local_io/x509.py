"""Reads a few fields of certificates and CSRs, without `cryptography`, which a portable single file can't contain.

Nothing is verified here. All functions raise ValueError for malformed input. Import this module late, like `der`.
"""

from __future__ import annotations

import base64
import re
from typing import NamedTuple

from pyasn1.type import univ

from acme_manager.common.portable.der import (
    RAW,
    RAW_SEQUENCE,
    decode_der,
    define_sequence,
    tag_explicitly,
    tag_implicitly,
)

_SUBJECT_ALT_NAME_OID = bytes.fromhex("0603551d11")
_CERTIFICATE = define_sequence(  # RFC 5280, section 4.1
    signed=define_sequence(
        version=tag_explicitly(0, univ.Integer()),
        serial_number=univ.Integer(),
        algorithm=RAW,
        issuer=RAW,
        validity=RAW,
        subject=RAW,
        public_key=RAW,
        issuer_id=tag_implicitly(1, univ.BitString()),
        subject_id=tag_implicitly(2, univ.BitString()),
        extensions=tag_explicitly(3, univ.SequenceOf(componentType=RAW_SEQUENCE)),
        optional=("version", "issuer_id", "subject_id", "extensions"),
    ),
    algorithm=RAW,
    signature=univ.BitString(),
)
_CSR = define_sequence(  # RFC 2986, section 4
    signed=define_sequence(
        version=univ.Integer(),
        subject=RAW_SEQUENCE,
        public_key=RAW_SEQUENCE,
        attributes=tag_implicitly(0, RAW_SEQUENCE),
    ),
    algorithm=RAW,
    signature=univ.BitString(),
)


class CertificateFields(NamedTuple):
    """Fields of a certificate. `names` has the alternative names, or else the subject, in DER."""

    serial_number: int
    names: frozenset[bytes]


def decode_pem(content: bytes, label: bytes = b"CERTIFICATE") -> bytes:
    """Return the DER in the first PEM block whose label matches a pattern."""
    block = re.search(rb"-----BEGIN %b-----([^-]+)-----END " % label, content)
    if block is None:
        raise ValueError("no such PEM block")
    return base64.b64decode(block[1])


def parse_certificate(der: bytes) -> CertificateFields:
    """Return the fields of a certificate."""
    fields = decode_der(der, _CERTIFICATE)["signed"]
    names = [fields["subject"]]
    for oid, *_critical, value in fields["extensions"]:
        if bytes(oid) == _SUBJECT_ALT_NAME_OID:
            names = decode_der(bytes(decode_der(bytes(value), univ.OctetString())), RAW_SEQUENCE)
    return CertificateFields(int(fields["serial_number"]), frozenset(map(bytes, names)))


def check_csr(content: bytes) -> None:
    """Raise ValueError unless PEM or DER content has the structure of a CSR."""
    decode_der(decode_pem(content, b"(?:NEW )?CERTIFICATE REQUEST") if b"-----BEGIN" in content else content, _CSR)
