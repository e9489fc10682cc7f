"""Encodes JSON as Go's encoder does, so that responses are byte for byte those of the Go original."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

import msgspec

Line: TypeAlias = tuple[bytes | memoryview, ...]
"""An encoded value in fragments, of which only the last is short. A list of thousands is thus copied only once."""

# JSON has these characters only inside strings, so they can be replaced in the encoded text.
_ASCII = ((b"<", rb"\u003c"), (b">", rb"\u003e"), (b"&", rb"\u0026"))
_OTHERS = (("\u2028".encode(), rb"\u2028"), ("\u2029".encode(), rb"\u2029"))
_TOGETHER = 200

_encoder = msgspec.json.Encoder()


def encode(value: Any) -> bytes:
    """Encode builtin types and attrs values; attributes keep their order."""
    text = _encoder.encode(value)
    for character, escape in _ASCII if text.isascii() else (*_ASCII, *_OTHERS):
        text = text.replace(character, escape)
    return text


def extend(line: Line, more: dict[str, Any]) -> Line:
    """Return an encoded object with further members at its end. Neither argument may be empty."""
    return *line[:-1], bytes(line[-1])[:-1] + b"," + encode(more)[1:]


def join(lines: Iterable[Line]) -> Iterator[bytes]:
    """Yield a JSON array of encoded values, in chunks of a few dozen values."""
    pieces: list[bytes | memoryview] = [b"["]
    for index, fragments in enumerate(lines):
        if len(pieces) > _TOGETHER:
            yield b"".join(pieces)
            pieces.clear()
        if index:
            pieces.append(b",")
        pieces += fragments
    yield b"".join((*pieces, b"]"))
