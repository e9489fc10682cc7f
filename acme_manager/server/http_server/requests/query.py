"""Decodes query strings into structs, for the API and the web UI. The same structs describe the API in OpenAPI.

A field's type selects the parser. Text is taken as it is. For any other type, an empty value means the default. A list
has one element for each occurrence of its parameter, and any other field takes the first occurrence. Unknown parameters
are ignored here: `ignored_input.py` refuses unknown and repeated parameters where ignoring them would be dangerous.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, TypeVar

import attrs
import msgspec
from msgspec import Meta, inspect

from acme_manager.common.config.readers import read_boolean
from acme_manager.common.errors import InvalidRequest
from acme_manager.server.http_server.requests.request import current_request

Q = TypeVar("Q", bound=msgspec.Struct)

MAX_INTEGER_PARAMETER = 999_999_999
_MAX_INTEGER_DIGITS = 10
_MAX_QUOTED_CHARACTERS = 40

DEFAULT_IF_INVALID = Meta(extra={"default_if_invalid": True})
"""Marks a parameter of a web page that should still open from a damaged link."""

VALUE_REQUIRED = Meta(extra={"value_required": True})
"""Marks a parameter that may be left out, but not left empty."""

SearchParameter = Annotated[str, Meta(description="Only entries that contain all of these words")]


def describe_choices(description: str, choices: Iterable[str]) -> Meta:
    """Return the annotation of an optional text parameter that accepts only fixed values."""
    values = tuple(map(str, choices))
    return Meta(description=description, extra_json_schema={"enum": ["", *values]}, extra={"choices": values})


def describe_sort_choices(description: str, fields: Iterable[str]) -> Meta:
    """Return the annotation of a parameter that names one of `fields`, with a leading `-` for descending order."""
    return describe_choices(description, (f"{sign}{field}" for field in fields for sign in ("", "-")))


def parse_query(query_class: type[Q]) -> Q:
    """Decode the query string of the current request. Raises InvalidRequest.

    Authenticate the caller first, so that a request without credentials gets 401 whatever its parameters are.
    """
    parameters = _list_parameters(query_class)
    values: dict[str, Any] = {}
    for name, texts in current_request().args.lists():
        parameter = parameters.get(name)
        if parameter is None:
            continue
        try:
            value = parameter.decode(texts)
        except ValueError as error:
            if parameter.default_if_invalid:
                continue
            raise InvalidRequest(f"'{name}' {error}", name) from None
        if value is not None:
            values[parameter.attribute] = value
    return query_class(**values)


def has_other_parameters(names: Iterable[str]) -> bool:
    """Return True if the current request has a query parameter with none of these names."""
    return not set(names).issuperset(current_request().args)


def list_sent_parameters() -> list[tuple[str, str]]:
    """Return the names and values in the current request's query string, for links that repeat the request."""
    return list(current_request().args.items(multi=True))


@attrs.frozen(kw_only=True)
class _Parameter:
    """How one field of a struct is decoded. `parse` returns None for the default, and raises ValueError."""

    attribute: str
    parse: Callable[[str], Any]
    is_list: bool
    parses_empty_value: bool
    default_if_invalid: bool

    def decode(self, texts: Sequence[str]) -> Any:
        if self.is_list:
            return [self.parse(text) for text in texts if text]
        return self.parse(texts[0]) if texts[0] or self.parses_empty_value else None


@functools.cache
def _list_parameters(query_class: type) -> Mapping[str, _Parameter]:
    struct_type = inspect.type_info(query_class)
    assert isinstance(struct_type, inspect.StructType)
    return {field.encode_name: _build_parameter(field) for field in struct_type.fields}


def _build_parameter(field: inspect.Field) -> _Parameter:
    value_type = field.type
    options: dict[str, Any] = {}
    is_list = False
    while True:
        match value_type:
            case inspect.Metadata():
                options |= value_type.extra or {}
                value_type = value_type.type
            case inspect.UnionType(types=(optional_type, inspect.NoneType())):
                value_type = optional_type
            case inspect.ListType():
                is_list = True
                value_type = value_type.item_type
            case _:
                break
    parse = _select_parser(value_type, options.get("choices", ()))
    return _Parameter(
        attribute=field.name,
        parse=parse,
        is_list=is_list,
        parses_empty_value=parse is str or "value_required" in options,
        default_if_invalid="default_if_invalid" in options,
    )


def _select_parser(value_type: inspect.Type, choices: Sequence[str]) -> Callable[[str], Any]:
    match value_type:
        case inspect.StrType():
            return partial(_parse_choice, choices) if choices else str
        case inspect.LiteralType():
            return partial(_parse_choice, value_type.values)
        case inspect.EnumType():
            return partial(_parse_choice, tuple(value_type.cls))
        case inspect.BoolType():
            return _parse_boolean
        case inspect.IntType():
            return partial(_parse_integer, value_type.ge or 0, value_type.le or MAX_INTEGER_PARAMETER)
        case inspect.FloatType():
            return partial(_parse_number, value_type.ge or 0, value_type.le or MAX_INTEGER_PARAMETER)
    raise TypeError(f"a query parameter can't have the type {value_type}")


def _parse_choice(choices: Sequence[Any], text: str) -> Any:
    if text not in choices:
        raise ValueError(f"must be one of {', '.join(choices)}, not '{text[:_MAX_QUOTED_CHARACTERS]}'")
    return choices[choices.index(text)]


def _parse_boolean(text: str) -> bool:
    try:
        return read_boolean(text)
    except ValueError:
        raise ValueError("must be true or false") from None


def _parse_integer(minimum: int, maximum: int, text: str) -> int | None:
    digits = text.strip()
    if not digits:
        return None
    if (
        digits.isascii()
        and digits.isdigit()
        and len(digits) <= _MAX_INTEGER_DIGITS
        and minimum <= int(digits) <= maximum
    ):
        return int(digits)
    raise ValueError(f"must be a whole number from {minimum} to {maximum}, not '{text[:_MAX_QUOTED_CHARACTERS]}'")


def _parse_number(minimum: float, maximum: float, text: str) -> float:
    with suppress(ValueError):
        number = float(text)
        if minimum <= number <= maximum:
            return number
    raise ValueError(f"must be a number from {minimum:g} to {maximum:g}, not '{text[:_MAX_QUOTED_CHARACTERS]}'")
