"""The bodies of requests, decoded by the rules of Go's decoder, which clients of the Go program rely on.

Keys are case-insensitive, unknown keys (which the response names) and anything after the first JSON value are ignored,
and `null` leaves a field at its default. A wrong type results in a complaint that names the field and the expected
type; a private key in any text is refused.

An unknown key is refused if it looks like a field that limits what the request allows (`MISTAKES`) and is not there: if
it were ignored, the request would allow more than its sender wants.
"""

from __future__ import annotations

import functools
import json
import re
import typing
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, TypeVar

import attrs

from acme_manager.api.request import current_request, services
from acme_manager.domain.request import MISTAKES
from acme_manager.domain.sanitize import refuse_private_keys
from acme_manager.domain.token import NEVER
from acme_manager.errors import Complaint, InvalidRequest, raise_if_any
from acme_manager.util.concurrency import aside

P = TypeVar("P", bound=attrs.AttrsInstance)

Reader = Callable[[Any, str], Any]  # takes a value and its path, for complaints about what is inside

_INT32 = range(-(2**31), 2**31)
_MOST_COMPLAINTS = 100
_MOST_IGNORED = 20  # unknown keys that a response names
_MUCH = 64 * 1024  # bytes to decode in a thread
_FORM = re.compile(r"[\w.%+-]+=|--")  # as `curl -d name=value` and `curl -F` send it
_SHORT = 5  # letters; shorter keys have to be spelt correctly to be recognized
_KINDS = {dict: "an object", list: "a list", str: "a string", bool: "true or false", int: "a number", float: "a number"}


async def read_body(shape: type[P], *, strict: bool = False) -> P:
    """Read the body of the current request. Raises InvalidRequest, and Quart's errors if it is too large or too slow.

    `strict` refuses unknown keys, for requests where ignoring one would do harm.
    """
    request, ignored = current_request(), list[str]()
    body = await request.content()
    value = await aside(len(body) > _MUCH, decode, body, shape, strict=strict, ignored=ignored)
    request.ignored = ", ".join(ignored)
    for field in attrs.fields(shape):
        if field.repr and field.name != "id":  # the others are for secrets, and answers about a wrong ID mask it
            services().tokens.refuse_credentials(getattr(value, field.name), field.name)
    return value


async def sent_fields() -> frozenset[str]:
    """Return the lower-case keys of the current request's body whose value is not `null`. Call `read_body` first."""
    body = await current_request().content()
    record = await aside(len(body) > _MUCH, _first_value, _text(body))
    return frozenset(key.lower() for key, value in (record or {}).items() if value is not None)


def decode(body: bytes, shape: type[P], *, strict: bool = False, ignored: list[str] | None = None) -> P:
    """Convert a JSON object to an attrs value. Raises InvalidRequest with every complaint.

    The first unknown keys are added to `ignored`.
    """
    record = _first_value(_text(body))
    if record is None:
        return shape()
    if not isinstance(record, dict):
        raise InvalidRequest(f"the body must be a JSON object, not {_KINDS[type(record)]}")
    if ignored is not None:
        ignored += islice((key[:40] for key in record if key.lower() not in _readers(shape)), _MOST_IGNORED)
    return _structure(record, shape, strict=strict)


def _structure(record: Mapping[str, Any], shape: type[P], *, strict: bool = False, within: str = "") -> P:
    """Convert an object, whose own path is `within`, to an attrs value. Raises InvalidRequest with every complaint."""
    readers, sent = _readers(shape), {key.lower(): value for key, value in record.items()}
    values: dict[str, Any] = {}
    complaints: list[Complaint] = []
    for key, value in record.items():
        field = key.lower()
        if strict and field not in readers:
            known = ", ".join(readers)
            complaints.append(
                Complaint(within + key, f"unknown field '{within}{key[:40]}': the valid fields are {known}")
            )
        elif field not in readers and _limits(value) and (meant := _meant_by(field, shape)) and not sent.get(meant):
            message = (
                f"unknown field '{within}{key[:40]}' is refused, because ignoring it could drop a restriction: "
                f"did you mean '{meant}'?"
            )
            complaints.append(Complaint(within + key[:40], message))
        if field not in readers or value is None:
            continue
        where = within + field
        try:
            values[field] = readers[field](value, where)
            refuse_private_keys(values[field], where)
        except TypeError as error:
            complaints.append(Complaint(where, f"'{where}' must be {error}, not {_shown(value)}"))
        except InvalidRequest as error:
            complaints += error.complaints
    if complaints:
        complaints = complaints[:_MOST_COMPLAINTS]
        raise InvalidRequest("; ".join(one.message for one in complaints), complaints[0].where, complaints)
    return shape(**values)


def _limits(value: object) -> bool:
    """Return whether the value of an unknown key may be a limit. `Never` is the `expires` of our own responses."""
    return bool(value) and value != NEVER


def _meant_by(key: str, shape: type[attrs.AttrsInstance]) -> str | None:
    """Return the field with a limit that an unknown key was probably meant to be."""
    spellings = _spellings_of_limits(shape)
    return next((spellings[word] for word in _spellings(key) if word in spellings), None) if spellings else None


@functools.cache
def _spellings_of_limits(shape: type[attrs.AttrsInstance]) -> Mapping[str, str]:
    limits = {field.name: field.metadata[MISTAKES] for field in attrs.fields(shape) if MISTAKES in field.metadata}
    return {word: name for name, mistakes in limits.items() for key in (name, *mistakes) for word in _spellings(key)}


def _spellings(key: str) -> set[str]:
    """Return a key's letters, and what is left without any one of them. Misspelt keys have one of these in common."""
    plain = re.sub(r"[^a-z]", "", key[:50].lower())
    plain = plain.removesuffix("s") if len(plain) > _SHORT else plain  # `names` is a limit, `name` is not
    return {plain, *(plain[:at] + plain[at + 1 :] for at in range(len(plain)) if len(plain) > _SHORT)}


def _text(body: bytes) -> str:
    try:
        return body.decode(json.detect_encoding(body))
    except UnicodeDecodeError as error:  # Go would store U+FFFD for each letter of a Windows console
        line = body.count(b"\n", 0, error.start) + 1
        raise InvalidRequest(f"the body is not valid UTF-8 (line {line}): save or send it as UTF-8") from error


def _first_value(text: str) -> Any:
    text = text.lstrip(" \t\r\n")
    if not text:
        raise InvalidRequest("the body is empty (EOF): it must be a JSON object")
    try:
        return json.JSONDecoder(parse_constant=_refuse_constant).raw_decode(text)[0]
    except RecursionError as error:
        raise InvalidRequest(
            "the body can't be read as JSON because it is nested too deeply: send a flat JSON object"
        ) from error
    except json.JSONDecodeError as error:
        if _FORM.match(text):
            raise InvalidRequest('the body is a form, not JSON: send an object like {"name": "value"}') from error
        raise InvalidRequest(
            f"the body is not valid JSON: {error.msg} at line {error.lineno}, column {error.colno}"
        ) from error
    except ValueError as error:
        raise InvalidRequest(f"the body can't be read as JSON: {error}") from error


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON value")


@functools.cache
def _readers(shape: type[attrs.AttrsInstance]) -> Mapping[str, Reader]:
    hints = typing.get_type_hints(shape)
    return {field.name: _reader(hints[field.name]) for field in attrs.fields(shape)}


def _reader(hint: Any) -> Reader:
    """Return the reader for a simple type, `Type | None` or `tuple[Shape, ...]` (a list of objects)."""
    if hint in _READERS:
        simple = _READERS[hint]
        return lambda value, _where: simple(value)
    shape = typing.get_args(hint)[0]
    if typing.get_origin(hint) is tuple:
        return functools.partial(_read_objects, shape)
    if shape in _READERS:
        return _reader(shape)
    return functools.partial(_read_object, shape)


def _read_object(shape: type[P], value: Any, where: str) -> P:
    if not isinstance(value, dict):
        raise TypeError("an object")
    return _structure(value, shape, within=f"{where}/")


def _read_objects(shape: type[P], value: Any, where: str) -> tuple[P, ...]:
    if not isinstance(value, list) or not all(isinstance(element, dict) for element in value):
        raise TypeError("a list of objects")
    objects: list[P] = []
    complaints: list[Complaint] = []
    for index, element in enumerate(value):
        try:
            objects.append(_read_object(shape, element, f"{where}/{index}"))
        except InvalidRequest as error:
            complaints += error.complaints
    raise_if_any(complaints)
    return tuple(objects)


def _read_text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError("a string")
    if value.isascii():
        return value
    # JSON can contain half of a surrogate pair, but no encoding can. Go also reads it as U+FFFD.
    return value.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def _read_flag(value: Any) -> bool:
    if not isinstance(value, bool):
        raise TypeError("true or false")
    return value


def _read_int32(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError("a whole number")
    if value not in _INT32:
        raise TypeError(f"a whole number from {_INT32[0]} to {_INT32[-1]}")
    return value


def _read_texts(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(one, str) for one in value):
        raise TypeError("a list of strings")
    return tuple(map(_read_text, value))


_READERS: Mapping[Any, Callable[[Any], Any]] = {
    str: _read_text,
    bool: _read_flag,
    int: _read_int32,
    tuple[str, ...]: _read_texts,
}


def _shown(value: Any) -> str:
    """Describe what was sent instead: a number itself, otherwise only the type, as the value may be long or secret."""
    if isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 10**20:
        return str(value)
    return _KINDS[type(value)]
