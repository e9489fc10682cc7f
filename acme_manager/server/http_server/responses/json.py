"""Builds JSON responses. Long responses are streamed, so that they don't block other requests."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import chain
from typing import Any, TypeVar

import msgspec
from quart import Response, stream_with_context

from acme_manager.domain.text.go_json import encode_go_json, stream_json_array
from acme_manager.domain.times import format_rfc3339

_CHUNK_BYTES = 64 * 1024  # encoded and sent at a time
TRANSFER_TIMEOUT_SECONDS = 300.0  # for a long response; as long as a connection may be idle: 12 MB at 0.3 Mbit/s
_JSON_CONTENT_TYPE = "application/json"
_NO_STORE_HEADERS = {"Cache-Control": "no-store"}  # a response may contain a key or a token
_MISSING: Any = object()

S = TypeVar("S", bound=msgspec.Struct)
_get_struct_fields = functools.cache(msgspec.structs.fields)


def build_struct_from_attributes(struct_class: type[S], *sources: object, **overrides: Any) -> S:
    """Build a struct, taking each field from `overrides` or from the first source with an attribute of that name.

    Datetimes become RFC 3339 text. An empty value leaves a field at its default, because msgspec can only omit
    defaults.
    """
    values: dict[str, Any] = {}
    for field in _get_struct_fields(struct_class):
        if field.name in overrides:
            value = overrides[field.name]
        else:
            source_values = (getattr(source, field.name) for source in sources if hasattr(source, field.name))
            value = next(source_values, _MISSING)
        if value is not _MISSING and (value or field.required):
            values[field.name] = format_rfc3339(value) if isinstance(value, datetime) else value
    return struct_class(**values)


def stream_json_list(values: Iterable[Any], prefix: bytes = b"", suffix: bytes = b"") -> Response:
    """Return a response with a JSON list between `prefix` and `suffix`. A long list is encoded while it is sent."""
    return stream_encoded_json_list(((encode_go_json(value),) for value in values), prefix, suffix)


def stream_encoded_json_list(
    lines: Iterable[Iterable[bytes | memoryview]], prefix: bytes = b"", suffix: bytes = b""
) -> Response:
    """Return a response with a JSON list of lazily encoded values between `prefix` and `suffix`."""
    return stream_encoded_json(chain((prefix,), stream_json_array(lines), (suffix,)))


def stream_encoded_json(pieces: Iterable[bytes]) -> Response:
    """Return a response with a lazily encoded JSON value."""
    return build_chunked_response(pieces, _NO_STORE_HEADERS, _JSON_CONTENT_TYPE)


def json_response(value: Any, status: int = 200) -> Response:
    """Return a JSON response, without a trailing newline."""
    return Response(encode_go_json(value), status, headers=_NO_STORE_HEADERS, content_type=_JSON_CONTENT_TYPE)


def build_chunked_response(pieces: Iterable[bytes], headers: Mapping[str, str], content_type: str) -> Response:
    """Return a response made of these pieces. A long response is streamed, so that it blocks no other request."""
    chunks = _join_into_chunks(pieces)
    first_chunk = next(chunks)
    if len(first_chunk) < _CHUNK_BYTES:
        return Response(first_chunk, headers=dict(headers), content_type=content_type)
    body = stream_with_context(_to_async_iterator)(chain((first_chunk,), chunks))
    response = Response(body, headers=dict(headers), content_type=content_type)
    response.timeout = TRANSFER_TIMEOUT_SECONDS
    return response


def _join_into_chunks(pieces: Iterable[bytes]) -> Iterator[bytes]:
    pending = list[bytes]()
    size = 0
    for piece in pieces:
        pending.append(piece)
        size += len(piece)
        if size >= _CHUNK_BYTES:
            yield b"".join(pending)
            pending = []
            size = 0
    yield b"".join(pending)


async def _to_async_iterator(chunks: Iterable[bytes]) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk
