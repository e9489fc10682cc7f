"""Encodes JSON as Go's encoder does, so that responses are byte for byte those of the Go original."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

import msgspec

JsonFragments: TypeAlias = tuple[bytes | memoryview, ...]
"""An encoded value in fragments, of which only the last is short. A list of thousands is thus copied only once."""

# JSON has these characters only inside strings, so they can be replaced in the encoded text.
_ASCII_ESCAPES = ((b"<", rb"\u003c"), (b">", rb"\u003e"), (b"&", rb"\u0026"))
_UNICODE_ESCAPES = (("\u2028".encode(), rb"\u2028"), ("\u2029".encode(), rb"\u2029"))
_FRAGMENTS_PER_CHUNK = 200
_CHUNK_BYTES = 64 * 1024

_encoder = msgspec.json.Encoder()


def encode_go_json(value: Any) -> bytes:
    """Encode builtin types and attrs values; attributes keep their order."""
    text = _encoder.encode(value)
    for character, escape in _ASCII_ESCAPES if text.isascii() else (*_ASCII_ESCAPES, *_UNICODE_ESCAPES):
        text = text.replace(character, escape)
    return text


def append_json_members(encoded_object: JsonFragments, members: dict[str, Any]) -> JsonFragments:
    """Return an encoded object with further members at its end. Neither argument may be empty."""
    return *encoded_object[:-1], bytes(encoded_object[-1])[:-1] + b"," + encode_go_json(members)[1:]


def stream_object_with_list(value: msgspec.Struct, elements: Iterable[Any]) -> Iterator[bytes]:
    """Yield a struct whose last field is an empty list, with lazily encoded `elements` in that list."""
    encoded = encode_go_json(value)
    assert encoded.endswith(b"[]}")
    yield encoded.removesuffix(b"[]}")
    yield from stream_json_array((encode_go_json(element),) for element in elements)
    yield b"}"


def stream_json_array(encoded_values: Iterable[Iterable[bytes | memoryview]]) -> Iterator[bytes]:
    """Yield a JSON array of encoded values, in chunks of a few dozen values. A large value can span several chunks."""
    pieces: list[bytes | memoryview] = [b"["]
    size = 0
    for index, fragments in enumerate(encoded_values):
        if index:
            pieces.append(b",")
        for fragment in fragments:
            if len(pieces) > _FRAGMENTS_PER_CHUNK or size >= _CHUNK_BYTES:
                yield b"".join(pieces)
                pieces.clear()
                size = 0
            pieces.append(fragment)
            size += len(fragment)
    yield b"".join((*pieces, b"]"))
