"""Decodes request bodies by the rules of Go's JSON decoder, which clients of the Go program rely on.

Keys are case-insensitive. Unknown keys (which the response names) and anything after the first JSON value are ignored,
and `null` leaves a field at its default. A wrong type causes a validation error that names the field and the expected
type. A private key in any text is refused.

An unknown key is refused if it resembles a restricting field (see `MISTAKES`) that the body lacks. Ignoring such a key
would make the request allow more than its sender intends.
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

Reader = Callable[[Any, str], Any]  # takes a value and its path, which validation errors name

_INT32 = range(-(2**31), 2**31)
_MOST_COMPLAINTS = 100
_MOST_IGNORED = 20
_MUCH = 64 * 1024  # larger bodies are decoded in a thread
_FORM = re.compile(r"[\w.%+-]+=|--")  # as `curl -d name=value` and `curl -F` send it
_SHORT = 5  # keys up to this length are only recognized if spelled correctly
_KINDS = {dict: "an object", list: "a list", str: "a string", bool: "true or false", int: "a number", float: "a number"}


async def read_body(shape: type[P], *, strict: bool = False) -> P:
    """Read and decode the JSON body of the current request.

    `strict` refuses unknown keys, for requests where ignoring a key would do harm. Raises InvalidRequest, and Quart's
    errors if the body is too large or too slow.
    """
    request = current_request()
    ignored_keys = list[str]()
    body = await request.content()
    params = await aside(len(body) > _MUCH, decode, body, shape, strict=strict, ignored=ignored_keys)
    request.ignored = ", ".join(ignored_keys)
    for field in attrs.fields(shape):
        if (
            field.repr and field.name != "id"
        ):  # fields without repr hold secrets, and errors about a wrong ID mask the ID
            services().tokens.refuse_credentials(getattr(params, field.name), field.name)
    return params


async def sent_fields() -> frozenset[str]:
    """Return the lower-case keys of the request body whose value is not `null`. Call `read_json_body` first."""
    body = await current_request().content()
    record = await aside(len(body) > _MUCH, _first_value, _text(body))
    return frozenset(key.lower() for key, value in (record or {}).items() if value is not None)


def decode(body: bytes, shape: type[P], *, strict: bool = False, ignored: list[str] | None = None) -> P:
    """Decode a JSON object into an attrs instance. Raises InvalidRequest with all validation errors.

    The first unknown keys are appended to `ignored`.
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
    """Convert the JSON object at `path_prefix` to an attrs instance. Raises InvalidRequest with all errors."""
    parsers = _readers(shape)
    sent_values = {key.lower(): value for key, value in record.items()}
    values: dict[str, Any] = {}
    errors: list[Complaint] = []
    for key, value in record.items():
        field = key.lower()
        if strict and field not in parsers:
            valid_fields = ", ".join(parsers)
            errors.append(
                Complaint(within + key, f"unknown field '{within}{key[:40]}': the valid fields are {valid_fields}")
            )
        elif field not in parsers and _limits(value):
            intended_field = _meant_by(field, shape)
            if intended_field and not sent_values.get(intended_field):
                message = (
                    f"unknown field '{within}{key[:40]}' is refused, because ignoring it could drop a restriction: "
                    f"did you mean '{intended_field}'?"
                )
                errors.append(Complaint(within + key[:40], message))
        if field not in parsers or value is None:
            continue
        path = within + field
        try:
            values[field] = parsers[field](value, path)
            refuse_private_keys(values[field], path)
        except TypeError as error:
            errors.append(Complaint(path, f"'{path}' must be {error}, not {_shown(value)}"))
        except InvalidRequest as error:
            errors += error.complaints
    if errors:
        errors = errors[:_MOST_COMPLAINTS]
        raise InvalidRequest("; ".join(field_error.message for field_error in errors), errors[0].where, errors)
    return shape(**values)


def _limits(value: object) -> bool:
    """Return whether the value of an unknown key may be a restriction. `Never` is the `expires` of API responses."""
    return bool(value) and value != NEVER


def _meant_by(key: str, shape: type[attrs.AttrsInstance]) -> str | None:
    """Return the restricting field that an unknown key is probably a misspelling of, or None."""
    spellings = _spellings_of_limits(shape)
    if not spellings:
        return None
    return next((spellings[variant] for variant in _spellings(key) if variant in spellings), None)


@functools.cache
def _spellings_of_limits(shape: type[attrs.AttrsInstance]) -> Mapping[str, str]:
    mistakes_by_field = {
        field.name: field.metadata[MISTAKES] for field in attrs.fields(shape) if MISTAKES in field.metadata
    }
    return {
        variant: name
        for name, mistakes in mistakes_by_field.items()
        for key in (name, *mistakes)
        for variant in _spellings(key)
    }


def _spellings(key: str) -> set[str]:
    """Return a key's letters, and each variant with one letter removed. A key and its misspelling share a variant."""
    letters = re.sub(r"[^a-z]", "", key[:50].lower())
    letters = letters.removesuffix("s") if len(letters) > _SHORT else letters  # `names` is a restriction, `name` is not
    return {
        letters,
        *(letters[:index] + letters[index + 1 :] for index in range(len(letters)) if len(letters) > _SHORT),
    }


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
    """Return the parser for a simple type, `Type | None` or `tuple[Params, ...]` (a list of objects)."""
    if hint in _READERS:
        parse_simple = _READERS[hint]
        return lambda value, _path: parse_simple(value)
    inner_type = typing.get_args(hint)[0]
    if typing.get_origin(hint) is tuple:
        return functools.partial(_read_objects, inner_type)
    if inner_type in _READERS:
        return _reader(inner_type)
    return functools.partial(_read_object, inner_type)


def _read_object(shape: type[P], value: Any, where: str) -> P:
    if not isinstance(value, dict):
        raise TypeError("an object")
    return _structure(value, shape, within=f"{where}/")


def _read_objects(shape: type[P], value: Any, where: str) -> tuple[P, ...]:
    if not isinstance(value, list) or not all(isinstance(element, dict) for element in value):
        raise TypeError("a list of objects")
    objects: list[P] = []
    errors: list[Complaint] = []
    for index, element in enumerate(value):
        try:
            objects.append(_read_object(shape, element, f"{where}/{index}"))
        except InvalidRequest as error:
            errors += error.complaints
    raise_if_any(errors)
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
    if not isinstance(value, list) or not all(isinstance(element, str) for element in value):
        raise TypeError("a list of strings")
    return tuple(map(_read_text, value))


_READERS: Mapping[Any, Callable[[Any], Any]] = {
    str: _read_text,
    bool: _read_flag,
    int: _read_int32,
    tuple[str, ...]: _read_texts,
}


def _shown(value: Any) -> str:
    """Describe a value for an error message: a number itself, otherwise only the type, as it may be long or secret."""
    if isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 10**20:
        return str(value)
    return _KINDS[type(value)]
