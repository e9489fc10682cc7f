"""Reads ASN.1 structures with pyasn1, for code that can't use `cryptography`, such as the CLI's single file.

Import this module late: pyasn1 takes 10 ms to load. All functions raise ValueError for malformed input.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from typing import Any

from pyasn1.codec.ber import decoder as ber_decoder
from pyasn1.codec.der import decoder as der_decoder
from pyasn1.error import PyAsn1Error
from pyasn1.type import namedtype, tag, univ

_MAX_READS = 20_000  # about four for each element: enough for a bundle of thousands of certificates

RAW = univ.Any()
"""The type of an element that is not decoded. `bytes` of its value is the element, with tag and length."""
RAW_SEQUENCE = univ.SequenceOf(componentType=RAW)
_RAW_SET = univ.SetOf(componentType=RAW)
_OIDS = univ.SequenceOf(componentType=univ.ObjectIdentifier())


def define_sequence(*, optional: tuple[str, ...] = (), **fields: Any) -> Any:
    """Return the type of a sequence with these fields, in this order."""
    named_types = [
        namedtype.OptionalNamedType(name, field) if name in optional else namedtype.NamedType(name, field)
        for name, field in fields.items()
    ]
    return univ.Sequence(componentType=namedtype.NamedTypes(*named_types))


def tag_explicitly(number: int, field: Any) -> Any:
    """Return the type `[number] EXPLICIT field`."""
    return field.subtype(explicitTag=tag.Tag(tag.tagClassContext, tag.tagFormatConstructed, number))


def tag_implicitly(number: int, field: Any) -> Any:
    """Return the type `[number] IMPLICIT field`."""
    return field.subtype(implicitTag=tag.Tag(tag.tagClassContext, tag.tagFormatSimple, number))


_PKCS7_BUNDLE = define_sequence(  # RFC 2315, section 9.1
    content_type=RAW,
    signed_data=tag_explicitly(
        0,
        define_sequence(
            version=RAW,
            digest_algorithms=RAW,
            content=RAW,
            certificates=tag_implicitly(0, _RAW_SET),
            crls=tag_implicitly(1, _RAW_SET),
            signers=_RAW_SET,
            optional=("crls",),
        ),
    ),
)
_TRUST_SETTINGS = define_sequence(  # OpenSSL's X509_CERT_AUX
    trusted=_OIDS,
    rejected=tag_implicitly(0, _OIDS),
    alias=univ.OctetString(tagSet=tag.initTagSet(tag.Tag(tag.tagClassUniversal, tag.tagFormatSimple, 12))),  # UTF-8
    key_id=univ.OctetString(),
    other=tag_implicitly(1, RAW_SEQUENCE),
    optional=("trusted", "rejected", "alias", "key_id", "other"),
)


class _LimitedStream(io.BytesIO):
    """Input that limits the decoder's work. A file of millions of tiny elements would take minutes."""

    reads = 0

    def read(self, size: int | None = -1, /) -> bytes:
        self.reads += 1
        if self.reads > _MAX_READS:
            raise ValueError("too many ASN.1 elements")
        return super().read(size)


def decode_der(der: bytes, asn1_type: Any) -> Any:
    """Return the value of the only element in the data."""
    stream = _LimitedStream(der)
    value = _decode_next(der_decoder, stream, asn1_type)
    if stream.tell() != len(der):
        raise ValueError("data follows the ASN.1 element")
    return value


def iter_der_elements(der: bytes) -> Iterator[bytes]:
    """Yield the elements that follow each other in the data, each with its tag and length."""
    stream = _LimitedStream(der)
    while stream.tell() < len(der):
        yield bytes(_decode_next(der_decoder, stream, RAW))


def list_pkcs7_certificates(ber: bytes) -> list[bytes]:
    """Return the certificates of a PKCS#7 bundle in DER. Windows writes the bundle itself in BER."""
    bundle = _decode_next(ber_decoder, _LimitedStream(ber), _PKCS7_BUNDLE)
    return [bytes(certificate) for certificate in bundle["signed_data"]["certificates"]]


def list_rejected_purposes(trust_settings: bytes) -> list[str]:
    """Return the OIDs of the purposes for which OpenSSL's trust settings reject a certificate."""
    return [str(oid) for oid in _decode_next(der_decoder, _LimitedStream(trust_settings), _TRUST_SETTINGS)["rejected"]]


def _decode_next(decoder: Any, stream: _LimitedStream, asn1_type: Any) -> Any:
    try:
        value = next(iter(decoder.StreamingDecoder(stream, asn1Spec=asn1_type)))
    except (PyAsn1Error, TypeError, IndexError, OverflowError, RecursionError):  # its text may quote a private key
        raise ValueError("malformed ASN.1") from None
    if isinstance(value, PyAsn1Error):  # the decoder waits for more data
        raise ValueError("truncated ASN.1")
    return value
