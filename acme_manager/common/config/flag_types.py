"""Declarations of command lines: frozen classes whose fields contain their flags.

This class is the single source of truth for the parser, the help text and the test of the documentation.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import msgspec

FlagValue = str | int | float | bool | tuple[str, ...]

GO_BOOLEANS = {
    **dict.fromkeys(("1", "t", "T", "true", "TRUE", "True"), True),
    **dict.fromkeys(("0", "f", "F", "false", "FALSE", "False"), False),
}


class FlagType(enum.StrEnum):
    """The type of a flag; the value is what the help shows for it."""

    STRING = "string"
    STRINGS = "strings"  # can be given several times
    INT = "int"
    BOOL = "bool"
    DURATION = "duration"


_FLAG_TYPE_BY_PYTHON_TYPE: Mapping[type, FlagType] = {
    str: FlagType.STRING,
    tuple: FlagType.STRINGS,
    int: FlagType.INT,
    bool: FlagType.BOOL,
    float: FlagType.DURATION,
}


class Flag(msgspec.Struct, frozen=True, kw_only=True):
    """The declaration of a command-line flag.

    `low` and `high` limit a number, and `low` also the length of a text. Durations are in seconds. `common` flags
    appear in the short help. `own` flags have a different value on each node, so `join` does not copy them.
    """

    name: str
    default: FlagValue
    help: str
    common: bool = False
    low: float | None = None
    high: float | None = None
    own: bool = False

    @property
    def kind(self) -> FlagType:
        """The type of the flag, which follows from the type of its default."""
        return _FLAG_TYPE_BY_PYTHON_TYPE[type(self.default)]


def parse_go_boolean(value: str) -> bool:
    """Read a boolean from a flag or variable, like Go's `strconv.ParseBool`."""
    if value not in GO_BOOLEANS:
        raise ValueError("must be true or false")
    return GO_BOOLEANS[value]


def flag(name: str, default: FlagValue, help: str, *, common: bool = True, **options: Any) -> Any:
    """Return a field for a class of flags, with the flag's default. `options` are further fields of Flag."""
    declared = Flag(name=name, default=default, help=help, common=common, **options)
    return attrs.field(default=default, metadata={"flags": (declared,)})


def flag_group(prefix: str, flags: Sequence[Flag]) -> Any:
    """Return a field that holds many flags as a mapping; its keys are their names without `prefix`."""
    defaults = {declared.name.removeprefix(prefix): declared.default for declared in flags}
    return attrs.field(factory=lambda: dict(defaults), metadata={"flags": tuple(flags), "prefix": prefix})


def list_declared_flags(flags_class: type[attrs.AttrsInstance]) -> tuple[Flag, ...]:
    """Return all flags that a class declares, in order."""
    return tuple(declared for field in attrs.fields(flags_class) for declared in field.metadata["flags"])


def flag_values_to_arguments(
    flags_class: type[attrs.AttrsInstance], given_values: Mapping[str, FlagValue]
) -> dict[str, Any]:
    """Convert values by flag name to arguments for the class that declares the flags."""
    arguments: dict[str, Any] = {}
    for field in attrs.fields(flags_class):
        values = {
            declared.name: given_values.get(declared.name, declared.default) for declared in field.metadata["flags"]
        }
        prefix = field.metadata.get("prefix")
        if prefix is None:
            arguments[field.name] = next(iter(values.values()))
        else:
            arguments[field.name] = {name.removeprefix(prefix): value for name, value in values.items()}
    return arguments
