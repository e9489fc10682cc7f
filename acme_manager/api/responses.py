"""Responses with JSON. However long, they hold up no other requests."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import chain, islice
from typing import Any, TypeVar

import msgspec
from quart import Response, stream_with_context

from acme_manager.domain.go_json import Line, encode, join
from acme_manager.domain.times import rfc3339

_PART = 64 * 1024  # bytes of a response to make and send at a time
TRANSFER = 300.0  # seconds for a long one, as long as a connection may be idle: 12 MB at 0.3 Mbit/s
_JSON = "application/json"
_NOT_STORED = {"Cache-Control": "no-store"}  # a response may have a key or a token

S = TypeVar("S", bound=msgspec.Struct)
_fields = functools.cache(msgspec.structs.fields)


def filled(shape: type[S], *sources: object, **more: Any) -> S:
    """Return an answer: each field from `more`, or from the first source that has an attribute of that name.

    Times become text. An empty value leaves a field at its default: msgspec can omit only that.
    """
    found: dict[str, Any] = {}
    for field in _fields(shape):
        has = (getattr(one, field.name) for one in sources if hasattr(one, field.name))
        for value in (more[field.name],) if field.name in more else islice(has, 1):
            if value or field.required:
                found[field.name] = rfc3339(value) if isinstance(value, datetime) else value
    return shape(**found)


def answer_list(values: Iterable[Any], before: bytes = b"", after: bytes = b"") -> Response:
    """Return a JSON response with a list, and text around it. A long one is encoded while it is sent."""
    return answer_lines(((encode(value),) for value in values), before, after)


def answer_lines(lines: Iterable[Line], before: bytes = b"", after: bytes = b"") -> Response:
    """Return a JSON response with a list of encoded values, each made when it is needed, and text around it."""
    return in_parts(chain((before,), join(lines), (after,)), _NOT_STORED, _JSON)


def answer(value: Any, status: int = 200) -> Response:
    """Return a JSON response, without a trailing newline."""
    return Response(encode(value), status, headers=_NOT_STORED, content_type=_JSON)


def in_parts(texts: Iterable[bytes], headers: Mapping[str, str], content_type: str) -> Response:
    """Return a response with these texts. A long one is sent while they are made, so it holds up nobody."""
    parts = _parts(texts)
    first = next(parts)
    if len(first) < _PART:
        return Response(first, headers=dict(headers), content_type=content_type)
    body = stream_with_context(_each)(chain((first,), parts))
    response = Response(body, headers=dict(headers), content_type=content_type)
    response.timeout = TRANSFER
    return response


def _parts(texts: Iterable[bytes]) -> Iterator[bytes]:
    few = list[bytes]()
    size = 0
    for text in texts:
        few.append(text)
        size += len(text)
        if size >= _PART:
            yield b"".join(few)
            few = []
            size = 0
    yield b"".join(few)


async def _each(parts: Iterable[bytes]) -> AsyncIterator[bytes]:
    for part in parts:
        yield part
