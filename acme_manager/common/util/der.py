"""Splits and builds DER elements, for the few structures that the cryptography library has no interface for."""

from __future__ import annotations

_LONG_LENGTH_FLAG = 0x80


def list_der_children(element: bytes) -> list[bytes]:
    """Split a constructed DER element, whose structure the library has already validated."""
    children = []
    offset, end = find_der_content_bounds(element, 0)
    while offset < end:
        _, child_end = find_der_content_bounds(element, offset)
        children.append(element[offset:child_end])
        offset = child_end
    return children


def find_der_content_bounds(der: bytes, offset: int) -> tuple[int, int]:
    """Return where the content of the element at an offset starts and ends."""
    length = der[offset + 1]
    start = offset + 2
    if length >= _LONG_LENGTH_FLAG:
        length_size = length - _LONG_LENGTH_FLAG
        length = int.from_bytes(der[start : start + length_size])
        start += length_size
    return start, start + length


def encode_der_element(tag: int, *children: bytes) -> bytes:
    """Return an element with a tag, whose content is the concatenated children."""
    content = b"".join(children)
    if len(content) < _LONG_LENGTH_FLAG:
        return bytes([tag, len(content)]) + content
    length = len(content).to_bytes(4).lstrip(b"\0")
    return bytes([tag, _LONG_LENGTH_FLAG + len(length)]) + length + content
