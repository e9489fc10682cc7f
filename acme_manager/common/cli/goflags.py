"""Parses command lines in the syntax of Go's `flag` package into a class that declares the flags.

Flags are printed as `--name`, and a single dash also works. A value follows after `=` or as the next word; for
booleans, only after `=`. Unlike in Go, a word that belongs to no flag is an error: in Go, `--cleanup true` silently
drops all later flags.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from typing import NoReturn, TypeVar

import attrs

from acme_manager.common.config.flag_types import (
    GO_BOOLEANS,
    Flag,
    FlagType,
    FlagValue,
    flag_values_to_arguments,
    list_declared_flags,
    parse_go_boolean,
)
from acme_manager.common.portable.suggestions import suggest_name
from acme_manager.domain.times import format_go_duration, parse_setting_duration

HELP_ALL_FLAGS = frozenset({"-help-all", "--help-all"})
HELP_FLAGS = frozenset({"-h", "--h", "-help", "--help"}) | HELP_ALL_FLAGS

T = TypeVar("T", bound=attrs.AttrsInstance)
_INTEGER = re.compile(r"[+-]?[0-9a-zA-Z_]+", re.ASCII)
_OLD_OCTAL = re.compile(r"[+-]?0[0-7_]+")


class UsageError(Exception):
    """The command line can't be used; the message says what to write instead."""


def parse_flags_or_exit(flags_class: type[T], program: str, arguments: Sequence[str]) -> T:
    """Parse a command line that has only flags. Exits with status 2 if it can't be used."""
    try:
        return flags_class(
            **flag_values_to_arguments(flags_class, parse_flags(list_declared_flags(flags_class), arguments))
        )
    except UsageError as error:
        exit_with_usage_error(f"{program}: {error}")


def split_arguments_and_flags(flags_class: type[T], words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the arguments of a command, and its flags with their values. They may come in any order."""
    positions = find_argument_positions(list_declared_flags(flags_class), words)
    arguments = [words[position] for position in positions]
    return arguments, [word for position, word in enumerate(words) if position not in positions]


def find_argument_positions(flags: Sequence[Flag], words: Sequence[str]) -> list[int]:
    """Return the positions of the words that are neither flags nor their values. All words after `--` count.

    The `true` in `--cleanup true` is left with its flag, so that `parse_flags` rejects it.
    """
    kinds = {flag.name: flag.kind for flag in flags}
    positions: list[int] = []
    previous_kind = None
    for position, word in enumerate(words):
        if previous_kind is not None and (previous_kind is not FlagType.BOOL or word in GO_BOOLEANS):
            previous_kind = None
        elif word == "--":
            return [*positions, *range(position + 1, len(words))]
        elif word.startswith("-") and word != "-":  # a single dash stands for standard input or output
            previous_kind = kinds.get(word.lstrip("-"))
        else:
            previous_kind = None
            positions.append(position)
    return positions


def exit_with_usage_error(message: str) -> NoReturn:
    """Print a usage error as one line on stderr, and exit with status 2."""
    print(message, file=sys.stderr)
    raise SystemExit(2)


def parse_flags(
    flags: Sequence[Flag], arguments: Sequence[str], *, on_override: Callable[[str], None] | None = None
) -> dict[str, FlagValue]:
    """Parse flags into values by name. Raises UsageError.

    If a flag is repeated, its last value applies; `FlagType.STRINGS` collects them all. `on_override` is called with
    the name of a flag whenever a different value replaces its earlier value.
    """
    flags_by_name = {flag.name: flag for flag in flags}
    values: dict[str, FlagValue] = {}
    words = list(arguments)
    last_flag = None
    while words:
        word = words.pop(0)
        if word == "--" and not words:
            break
        if word in {"-", "--"} or not word.startswith("-"):
            raise _build_unexpected_argument_error(words[0] if word == "--" else word, last_flag)
        name, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise UsageError(f"bad flag syntax: {word}; write --name or --name=value")
        flag = _look_up_flag(flags_by_name, name)
        last_flag = flag
        if not equals:  # except for booleans, the next word is the value, even if it starts with a dash
            if flag.kind is not FlagType.BOOL and not words:
                raise UsageError(f"flag needs an argument: --{name}, write --{name}=… ({get_value_placeholder(flag)})")
            value = "true" if flag.kind is FlagType.BOOL else words.pop(0)
        parsed = _parse_and_accumulate_value(flag, value, values.get(name))
        if on_override and flag.kind is not FlagType.STRINGS and values.get(name, parsed) != parsed:
            on_override(name)
        values[name] = parsed
    return values


def _look_up_flag(flags_by_name: dict[str, Flag], name: str) -> Flag:
    if name in flags_by_name:
        return flags_by_name[name]
    suggestion = suggest_name(name, flags_by_name)
    hint = f", did you mean --{suggestion}?" if suggestion else "; --help-all lists all flags"
    raise UsageError(f"flag provided but not defined: --{name}{hint}")


def _parse_and_accumulate_value(flag: Flag, text: str, previous_value: FlagValue | None) -> FlagValue:
    try:
        value = parse_typed_value(flag, text)
    except ValueError as error:
        value_kind = "boolean value" if flag.kind is FlagType.BOOL else "value"
        raise UsageError(f'invalid {value_kind} "{text}" for flag --{flag.name}: {error}') from None
    if isinstance(value, tuple) and isinstance(previous_value, tuple):
        return previous_value + value
    return value


def _build_unexpected_argument_error(word: str, last_flag: Flag | None) -> UsageError:
    if last_flag is not None and last_flag.kind is FlagType.BOOL and word in GO_BOOLEANS:
        return UsageError(f"unexpected argument '{word}': write --{last_flag.name}={word}")
    return UsageError(f"unexpected argument '{word}': a flag starts with '--' and takes at most one value")


def format_flags_help(flags: Sequence[Flag]) -> str:
    """Return the help of these flags, sorted by name."""
    return "".join(map(_format_flag_help_entry, sorted(flags, key=lambda flag: flag.name)))


def _format_flag_help_entry(flag: Flag) -> str:
    default = format_flag_value(flag.kind, flag.default)
    default_text = f' (default "{default}")' if default not in {"", "false"} else ""
    value_hint = "" if flag.kind is FlagType.BOOL else f" {get_value_placeholder(flag)}"
    return f"  --{flag.name}{value_hint}\n\t{flag.help}{default_text}\n"


def get_value_placeholder(flag: Flag) -> str:
    """Return the word that stands for the value of a flag."""
    return "string" if flag.kind is FlagType.STRINGS else flag.kind.value


def parse_typed_value(flag: Flag, text: str) -> FlagValue:
    """Parse a flag's value. Raises ValueError, which says what is valid."""
    match flag.kind:
        case FlagType.STRING:
            if flag.low and not text:
                raise ValueError("must not be empty")
            return text
        case FlagType.STRINGS:
            return (text,)
        case FlagType.BOOL:
            return parse_go_boolean(text)
        case FlagType.INT:
            return _require_within_flag_limits(flag, _parse_go_integer(text))
        case FlagType.DURATION:
            return _require_within_flag_limits(flag, parse_setting_duration(text))


def _require_within_flag_limits(flag: Flag, number: float) -> float:
    if (flag.low is not None and number < flag.low) or (flag.high is not None and number > flag.high):
        low = None if flag.low is None else format_flag_value(flag.kind, flag.low)
        if flag.high is None:
            raise ValueError(f"must be at least {low}")
        raise ValueError(f"must be between {low} and {format_flag_value(flag.kind, flag.high)}")
    return number


def _parse_go_integer(text: str) -> int:
    """Parse an integer with its base from its prefix (`0x`, `0o`, `0b`, `0`) and underscores between digits."""
    try:
        if not _INTEGER.fullmatch(text):
            raise ValueError
        number = int(text, 8 if _OLD_OCTAL.fullmatch(text) else 0)
    except ValueError:
        raise ValueError("must be a whole number") from None
    if not -(2**63) <= number < 2**63:
        raise ValueError("is out of range")
    return number


def format_flag_value(kind: FlagType, value: FlagValue) -> str:
    """Format a value as a command line accepts it."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ",".join(value)
    return format_go_duration(float(value)) if kind is FlagType.DURATION else str(value)
