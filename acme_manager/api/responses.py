"""Builds JSON responses. Long responses are streamed, so that they don't block other requests."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import chain
from typing import Any, TypeVar

import msgspec
from quart import Response, stream_with_context

from acme_manager.domain.go_json import Line, encode, join
from acme_manager.domain.times import rfc3339

_PART = 64 * 1024  # encoded and sent at a time
TRANSFER = 300.0  # for a long response; as long as a connection may be idle: 12 MB at 0.3 Mbit/s
_JSON = "application/json"
_NOT_STORED = {"Cache-Control": "no-store"}  # a response may contain a key or a token
_MISSING: Any = object()

S = TypeVar("S", bound=msgspec.Struct)
_fields = functools.cache(msgspec.structs.fields)


def filled(shape: type[S], *sources: object, **more: Any) -> S:
    """Build a struct, taking each field from `overrides` or from the first source with an attribute of that name.

    Datetimes become RFC 3339 text. An empty value leaves a field at its default, because msgspec can only omit
    defaults.
    """
    values: dict[str, Any] = {}
    for field in _fields(shape):
        if field.name in more:
            value = more[field.name]
        else:
            source_values = (getattr(source, field.name) for source in sources if hasattr(source, field.name))
            value = next(source_values, _MISSING)
        if value is not _MISSING and (value or field.required):
            values[field.name] = rfc3339(value) if isinstance(value, datetime) else value
    return shape(**values)


def answer_list(values: Iterable[Any], before: bytes = b"", after: bytes = b"") -> Response:
    """Return a response with a JSON list between `prefix` and `suffix`. A long list is encoded while it is sent."""
    return answer_lines(((encode(value),) for value in values), before, after)


def answer_lines(lines: Iterable[Line], before: bytes = b"", after: bytes = b"") -> Response:
    """Return a response with a JSON list of lazily encoded values between `prefix` and `suffix`."""
    return in_parts(chain((before,), join(lines), (after,)), _NOT_STORED, _JSON)


def answer(value: Any, status: int = 200) -> Response:
    """Return a JSON response, without a trailing newline."""
    return Response(encode(value), status, headers=_NOT_STORED, content_type=_JSON)


def in_parts(texts: Iterable[bytes], headers: Mapping[str, str], content_type: str) -> Response:
    """Return a response made of these pieces. A long response is streamed, so that it blocks no other request."""
    chunks = _parts(texts)
    first_chunk = next(chunks)
    if len(first_chunk) < _PART:
        return Response(first_chunk, headers=dict(headers), content_type=content_type)
    body = stream_with_context(_each)(chain((first_chunk,), chunks))
    response = Response(body, headers=dict(headers), content_type=content_type)
    response.timeout = TRANSFER
    return response


def _parts(texts: Iterable[bytes]) -> Iterator[bytes]:
    pending = list[bytes]()
    size = 0
    for piece in texts:
        pending.append(piece)
        size += len(piece)
        if size >= _PART:
            yield b"".join(pending)
            pending = []
            size = 0
    yield b"".join(pending)


async def _each(parts: Iterable[bytes]) -> AsyncIterator[bytes]:
    for chunk in parts:
        yield chunk
