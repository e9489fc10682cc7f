"""Decodes request bodies by the rules of Go's JSON decoder, which clients of the Go program rely on.

Keys are case-insensitive. Unknown keys (which the response names) and anything after the first JSON value are ignored,
and `null` leaves a field at its default. A wrong type causes a validation error that names the field and the expected
type. A private key in any text is refused.

An unknown key is refused if it resembles a restricting field (see `MISTAKEN_NAMES_KEY`) that the body lacks. Ignoring
such a key would make the request allow more than its sender intends.
"""

from __future__ import annotations

import functools
import itertools
import json
import re
import typing
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import attrs

from acme_manager.common.errors import InvalidRequest, ValidationError, raise_validation_errors
from acme_manager.common.portable.text_files import TextEncodingError, decode_text
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.access.token import NEVER_EXPIRES
from acme_manager.domain.limits.sizes import KEY_FILE_KEY, MAX_BODY_OBJECTS
from acme_manager.domain.request_bodies import MISTAKEN_NAMES_KEY
from acme_manager.domain.text.sanitize import refuse_private_keys
from acme_manager.server.http_server.requests.auth import require_unchanged_token
from acme_manager.server.http_server.requests.ignored_input import reject_ignored_fields
from acme_manager.server.http_server.requests.request import current_request, current_services

P = TypeVar("P", bound=attrs.AttrsInstance)

FieldParser = Callable[[Any, str], Any]  # takes a value and its path, which validation errors name

_INT32_RANGE = range(-(2**31), 2**31)
_MAX_VALIDATION_ERRORS = 100
_MAX_REPORTED_UNKNOWN_KEYS = 20
_THREAD_THRESHOLD_BYTES = 64 * 1024  # larger bodies are decoded in a thread
_FORM_BODY_START = re.compile(r"[\w.%+-]+=|--")  # as `curl -d name=value` and `curl -F` send it
_MAX_EXACT_MATCH_LETTERS = 5  # keys up to this length are only recognized if spelled correctly
_JSON_TYPE_NAMES = {
    dict: "an object",
    list: "a list",
    str: "a string",
    bool: "true or false",
    int: "a number",
    float: "a number",
}


async def read_request_body() -> bytes:
    """Return the body of the current request. Raises as `require_unchanged_token` does, and Quart's errors."""
    body = await current_request().read_body_bytes()
    require_unchanged_token()
    return body


async def read_json_body(params_class: type[P], *, strict: bool = False) -> P:
    """Read and decode the JSON body of the current request.

    `strict` refuses unknown keys, for requests where ignoring a key would do harm. Raises InvalidRequest, and Quart's
    errors if the body is too large or too slow.
    """
    request = current_request()
    ignored_keys = list[str]()
    body = await read_request_body()
    params = await run_in_thread_if(
        len(body) > _THREAD_THRESHOLD_BYTES, decode_json_body, body, params_class, strict=strict, ignored=ignored_keys
    )
    reject_ignored_fields(request, ignored_keys)
    request.ignored_fields = ", ".join(ignored_keys[:_MAX_REPORTED_UNKNOWN_KEYS])
    # Fields without repr hold secrets, and errors about a wrong ID mask the ID.
    public_fields = [field.name for field in attrs.fields(params_class) if field.repr and field.name != "id"]
    await current_services().access.tokens.scanner.reject_credentials_in_fields(
        {name: getattr(params, name) for name in public_fields}
    )
    require_unchanged_token()  # other tasks have run if the body is large
    return params


async def read_optional_json_body(params_class: type[P]) -> P:
    """Like `read_json_body`, but return the defaults if the body is empty or contains no JSON object.

    For routes that took no body in earlier releases, and ignored whatever a client sent.
    """
    if b"{" not in await read_request_body():
        return params_class()
    return await read_json_body(params_class)


async def read_sent_field_names() -> frozenset[str]:
    """Return the lower-case keys of the request body whose value is not `null`. Call `read_json_body` first."""
    body = await read_request_body()
    record = await run_in_thread_if(
        len(body) > _THREAD_THRESHOLD_BYTES, _parse_first_json_value, _decode_body_text(body)
    )
    return frozenset(key.lower() for key, value in (record or {}).items() if value is not None)


def decode_json_body(
    body: bytes, params_class: type[P], *, strict: bool = False, ignored: list[str] | None = None
) -> P:
    """Decode a JSON object into an attrs instance. Raises InvalidRequest with all validation errors.

    Unknown keys are appended to `ignored`.
    """
    record = _parse_first_json_value(_decode_body_text(body))
    if record is None:
        return params_class()
    if not isinstance(record, dict):
        raise InvalidRequest(f"the body must be a JSON object, not {_JSON_TYPE_NAMES[type(record)]}")
    if ignored is not None:
        known_keys = _build_field_parsers(params_class)
        ignored += (key[:40] for key in record if key.lower() not in known_keys)
    return _convert_object_to_params(record, params_class, strict=strict)


def _convert_object_to_params(
    record: Mapping[str, Any], params_class: type[P], *, strict: bool = False, path_prefix: str = ""
) -> P:
    """Convert the JSON object at `path_prefix` to an attrs instance. Raises InvalidRequest with all errors."""
    parsers = _build_field_parsers(params_class)
    sent_values = {key.lower(): value for key, value in record.items()}
    values: dict[str, Any] = {}
    errors: list[ValidationError] = []
    for key, value in record.items():
        field = key.lower()
        if strict and field not in parsers:
            valid_fields = ", ".join(parsers)
            errors.append(
                ValidationError(
                    path_prefix + key, f"unknown field '{path_prefix}{key[:40]}': the valid fields are {valid_fields}"
                )
            )
        elif field not in parsers and _may_be_restriction(value):
            intended_field = _guess_intended_restricting_field(field, params_class)
            if intended_field and not sent_values.get(intended_field):
                message = (
                    f"unknown field '{path_prefix}{key[:40]}' is refused, because ignoring it could drop a "
                    f"restriction: did you mean '{intended_field}'?"
                )
                errors.append(ValidationError(path_prefix + key[:40], message))
        if field not in parsers or value is None:
            continue
        path = path_prefix + field
        try:
            values[field] = parsers[field](value, path)
            if KEY_FILE_KEY not in getattr(attrs.fields(params_class), field).metadata:
                refuse_private_keys(values[field], path)
        except TypeError as error:
            errors.append(ValidationError(path, f"'{path}' must be {error}, not {_describe_json_value(value)}"))
        except InvalidRequest as error:
            errors += error.validation_errors
    if errors:
        errors = errors[:_MAX_VALIDATION_ERRORS]
        raise InvalidRequest("; ".join(field_error.message for field_error in errors), errors[0].where, errors)
    return params_class(**values)


def _may_be_restriction(value: object) -> bool:
    """Return whether the value of an unknown key may be a restriction. `Never` is the `expires` of API responses."""
    return bool(value) and value != NEVER_EXPIRES


def _guess_intended_restricting_field(unknown_key: str, params_class: type[attrs.AttrsInstance]) -> str | None:
    """Return the restricting field that an unknown key is probably a misspelling of, or None."""
    spellings = _index_restricting_fields_by_spelling(params_class)
    if not spellings:
        return None
    return next(
        (spellings[variant] for variant in _generate_spelling_variants(unknown_key) if variant in spellings), None
    )


@functools.cache
def _index_restricting_fields_by_spelling(params_class: type[attrs.AttrsInstance]) -> Mapping[str, str]:
    mistakes_by_field = {
        field.name: field.metadata[MISTAKEN_NAMES_KEY]
        for field in attrs.fields(params_class)
        if MISTAKEN_NAMES_KEY in field.metadata
    }
    return {
        variant: name
        for name, mistakes in mistakes_by_field.items()
        for key in (name, *mistakes)
        for variant in _generate_spelling_variants(key)
    }


def _generate_spelling_variants(key: str) -> set[str]:
    """Return a key's letters, and each variant with one letter removed. A key and its misspelling share a variant."""
    letters = re.sub(r"[^a-z]", "", key[:50].lower())
    # `names` is a restriction, `name` is not.
    letters = letters.removesuffix("s") if len(letters) > _MAX_EXACT_MATCH_LETTERS else letters
    return {
        letters,
        *(
            letters[:index] + letters[index + 1 :]
            for index in range(len(letters))
            if len(letters) > _MAX_EXACT_MATCH_LETTERS
        ),
    }


def _decode_body_text(body: bytes) -> str:
    try:
        return decode_text(body)
    except TextEncodingError as error:  # Go would store U+FFFD for each letter of a Windows console
        raise InvalidRequest(
            f"the body is not valid {error.encoding} (line {error.line}): save or send it as UTF-8"
        ) from error


def _parse_first_json_value(text: str) -> Any:
    text = text.lstrip(" \t\r\n")
    if not text:
        raise InvalidRequest("the body is empty (EOF): it must be a JSON object")
    object_numbers = itertools.count(1)

    def count_object(json_object: dict[str, Any]) -> dict[str, Any]:
        if next(object_numbers) > MAX_BODY_OBJECTS:
            raise InvalidRequest(
                f"the body exceeds the limit of {MAX_BODY_OBJECTS} JSON objects: send fewer elements in each request"
            )
        return json_object

    try:
        return json.JSONDecoder(parse_constant=_refuse_non_json_constant, object_hook=count_object).raw_decode(text)[0]
    except RecursionError as error:
        raise InvalidRequest(
            "the body can't be read as JSON because it is nested too deeply: send a flat JSON object"
        ) from error
    except json.JSONDecodeError as error:
        if _FORM_BODY_START.match(text):
            raise InvalidRequest('the body is a form, not JSON: send an object like {"name": "value"}') from error
        raise InvalidRequest(
            f"the body is not valid JSON: {error.msg} at line {error.lineno}, column {error.colno}"
        ) from error
    except ValueError as error:
        raise InvalidRequest(f"the body can't be read as JSON: {error}") from error


def _refuse_non_json_constant(name: str) -> None:
    raise ValueError(f"{name} is not a JSON value")


@functools.cache
def _build_field_parsers(params_class: type[attrs.AttrsInstance]) -> Mapping[str, FieldParser]:
    hints = typing.get_type_hints(params_class)
    return {field.name: _build_parser_for_type(hints[field.name]) for field in attrs.fields(params_class)}


def _build_parser_for_type(type_hint: Any) -> FieldParser:
    """Return the parser for a simple type, `Params`, `Type | None` or `tuple[Params, ...]` (a list of objects)."""
    if type_hint in _SIMPLE_PARSERS:
        parse_simple = _SIMPLE_PARSERS[type_hint]
        return lambda value, _path: parse_simple(value)
    if attrs.has(type_hint):
        return functools.partial(_parse_nested_object, type_hint)
    inner_type = typing.get_args(type_hint)[0]
    if typing.get_origin(type_hint) is tuple:
        return functools.partial(_parse_object_list, inner_type)
    if inner_type in _SIMPLE_PARSERS or typing.get_origin(inner_type) is tuple:
        return _build_parser_for_type(inner_type)
    return functools.partial(_parse_nested_object, inner_type)


def _parse_nested_object(params_class: type[P], value: Any, path: str) -> P:
    if not isinstance(value, dict):
        raise TypeError("an object")
    return _convert_object_to_params(value, params_class, path_prefix=f"{path}/")


def _parse_object_list(params_class: type[P], value: Any, path: str) -> tuple[P, ...]:
    if not isinstance(value, list) or not all(isinstance(element, dict) for element in value):
        raise TypeError("a list of objects")
    objects: list[P] = []
    errors: list[ValidationError] = []
    for index, element in enumerate(value):
        try:
            objects.append(_parse_nested_object(params_class, element, f"{path}/{index}"))
        except InvalidRequest as error:
            errors += error.validation_errors
            if len(errors) >= _MAX_VALIDATION_ERRORS:
                break
    raise_validation_errors(errors)
    return tuple(objects)


def _parse_string(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError("a string")
    if value.isascii():
        return value
    # JSON can contain half of a surrogate pair, but no encoding can. Go also reads it as U+FFFD.
    return value.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


def _parse_boolean(value: Any) -> bool:
    if not isinstance(value, bool):
        raise TypeError("true or false")
    return value


def _parse_int32(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        raise TypeError("a whole number")
    if value not in _INT32_RANGE:
        raise TypeError(f"a whole number from {_INT32_RANGE[0]} to {_INT32_RANGE[-1]}")
    return value


def _parse_string_list(value: Any) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(element, str) for element in value):
        raise TypeError("a list of strings")
    return tuple(map(_parse_string, value))


def _parse_int32_list(value: Any) -> tuple[int, ...]:
    if not isinstance(value, list) or not all(type(element) is int and element in _INT32_RANGE for element in value):
        raise TypeError("a list of whole numbers")
    return tuple(value)


def _parse_string_mapping(value: Any) -> dict[str, str]:
    if not isinstance(value, dict) or not all(isinstance(element, str) for element in value.values()):
        raise TypeError("an object whose values are strings")
    return {_parse_string(key): _parse_string(element) for key, element in value.items()}


_SIMPLE_PARSERS: Mapping[Any, Callable[[Any], Any]] = {
    str: _parse_string,
    bool: _parse_boolean,
    int: _parse_int32,
    tuple[str, ...]: _parse_string_list,
    tuple[int, ...]: _parse_int32_list,
    dict[str, str]: _parse_string_mapping,
}


def _describe_json_value(value: Any) -> str:
    """Describe a value for an error message: a number itself, otherwise only the type, as it may be long or secret."""
    if isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 10**20:
        return str(value)
    return _JSON_TYPE_NAMES[type(value)]
