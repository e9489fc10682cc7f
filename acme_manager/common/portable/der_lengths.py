"""Reads the lengths of DER sequences, for truncated data, and for checks that can't wait for pyasn1 to load."""

from __future__ import annotations

DER_SEQUENCE = 0x30
DER_INDEFINITE_LENGTH = 0x80  # BER, which Windows writes in PKCS#7 and PKCS#12

_INTEGER = 0x02
_VERSION_START = bytes.fromhex("a0030201")  # of a certificate; one more byte follows


def _get_der_header_length(der: bytes | memoryview) -> int:
    """Return the number of bytes in the tag and length of the first DER element."""
    return 2 + (der[1] & 0x7F if der[1] > DER_INDEFINITE_LENGTH else 0)


def get_der_sequence_length(der: bytes | memoryview) -> int | None:
    """Return the total length that the leading DER sequence declares, or None if the data starts with no sequence."""
    if len(der) < 4 or der[0] != DER_SEQUENCE or _get_der_header_length(der) > 6:
        return None
    if der[1] == DER_INDEFINITE_LENGTH:
        return len(der)
    if der[1] < DER_INDEFINITE_LENGTH:
        return 2 + der[1]
    return _get_der_header_length(der) + int.from_bytes(der[2 : _get_der_header_length(der)])


def get_der_sequence_content(sequence: bytes) -> bytes:
    """Return the content of a DER sequence, or nothing if the data starts with no sequence."""
    return b"" if get_der_sequence_length(sequence) is None else sequence[_get_der_header_length(sequence) :]


def extract_public_key(certificate: bytes) -> bytes:
    """Return the SubjectPublicKeyInfo of a DER certificate (RFC 5280, section 4.1). Raises ValueError."""
    signed_part, _ = _split_off_sequence(get_der_sequence_content(_split_off_sequence(certificate)[0]))
    fields = get_der_sequence_content(signed_part)
    if fields.startswith(_VERSION_START):
        fields = fields[len(_VERSION_START) + 1 :]
    tag, serial_length = fields[:2]
    if tag != _INTEGER or serial_length >= DER_INDEFINITE_LENGTH:
        raise ValueError("no serial number")
    fields = fields[2 + serial_length :]
    for _field in ("algorithm", "issuer", "validity", "subject"):
        _, fields = _split_off_sequence(fields)
    return _split_off_sequence(fields)[0]


def _split_off_sequence(der: bytes) -> tuple[bytes, bytes]:
    """Return the leading sequence, and the rest. Raises ValueError."""
    length = get_der_sequence_length(der)
    # OpenSSL accepts BER's indefinite lengths, with which a certificate could show another key here.
    if length is None or length > len(der) or der[1] == DER_INDEFINITE_LENGTH:
        raise ValueError("not a complete DER sequence")
    return der[:length], der[length:]
