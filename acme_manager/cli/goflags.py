"""Command lines in the syntax of Go's `flag` package, parsed into a class that declares its flags.

`-name` and `--name` are the same. A value follows after `=` or as the next word; for booleans, only after `=`. Unlike
in Go, a word that belongs to no flag is an error: there, `-cleanup true` silently drops all later flags.
"""

from __future__ import annotations

import difflib
import re
import sys
from collections.abc import Collection, Sequence
from typing import NoReturn, TypeVar

import attrs

from acme_manager.config.flag import GO_BOOLEANS, Flag, FlagType, FlagValue, as_fields, flags_of, go_boolean
from acme_manager.domain.times import format_go_duration, parse_go_duration

_HELP = frozenset({"-h", "--h", "-help", "--help"})
_HELP_ALL = frozenset({"-help-all", "--help-all"})
HELP = _HELP | _HELP_ALL

T = TypeVar("T", bound=attrs.AttrsInstance)
_INTEGER = re.compile(r"[+-]?[0-9a-zA-Z_]+", re.ASCII)
_OLD_OCTAL = re.compile(r"[+-]?0[0-7_]+")


class UsageError(Exception):
    """The command line can't be used; the message says what to write instead."""


def read_or_exit(declared_in: type[T], program: str, arguments: Sequence[str]) -> T:
    """Parse a command line, or end the process: with status 0 after the help, 2 if it can't be used."""
    flags = flags_of(declared_in)
    words = set(arguments)
    if words & HELP:
        print(usage(program, flags, everything=bool(words & _HELP_ALL)), end="")
        raise SystemExit(0)
    try:
        return declared_in(**as_fields(declared_in, parse(flags, arguments)))
    except UsageError as error:
        refuse(declared_in, program, str(error))


def split_command(
    declared_in: type[T], program: str, words: Sequence[str], commands: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return a command with its arguments, and the flags after it. End the process if the command comes after a flag.

    A word after a flag may also be its value.
    """
    given = next((place for place, word in enumerate(words) if word.startswith("-")), len(words))
    late = next((place for place, word in enumerate(words) if word in commands), 0)
    takes_a_word = {flag.name for flag in flags_of(declared_in) if flag.kind is not FlagType.BOOL}
    if not given and late and words[late - 1].lstrip("-") not in takes_a_word:
        refuse(declared_in, program, f"the command must come before the flags: {program} {words[late]} …")
    return list(words[:given]), list(words[given:])


def refuse(declared_in: type[T], program: str, message: str) -> NoReturn:
    """End the process with status 2. As in the Go original, the error goes to stderr and the help to stdout.

    The error comes last, where a terminal shows it: the help is longer than most.
    """
    print(usage(program, flags_of(declared_in), everything=False), flush=True)
    print(message, file=sys.stderr)
    raise SystemExit(2)


def parse(flags: Sequence[Flag], arguments: Sequence[str]) -> dict[str, FlagValue]:
    """Parse flags into values by name. Raises UsageError.

    If a flag is repeated, its last value applies; `FlagType.STRINGS` collects them all.
    """
    known = {flag.name: flag for flag in flags}
    given: dict[str, FlagValue] = {}
    words, last = list(arguments), None
    while words:
        word = words.pop(0)
        if word == "--" and not words:
            break
        if word in {"-", "--"} or not word.startswith("-"):
            raise _left_over(words[0] if word == "--" else word, last)
        name, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise UsageError(f"bad flag syntax: {word}")
        last = flag = _known(known, name)
        if not equals:  # the next word, whatever it looks like, but for a boolean
            if flag.kind is not FlagType.BOOL and not words:
                raise UsageError(f"flag needs an argument: -{name}, write -{name}=… ({placeholder(flag)})")
            value = "true" if flag.kind is FlagType.BOOL else words.pop(0)
        given[name] = _read(flag, value, given.get(name))
    return given


def _known(known: dict[str, Flag], name: str) -> Flag:
    if name in known:
        return known[name]
    near = difflib.get_close_matches(name, known, n=1)
    hint = f", did you mean -{near[0]}?" if near else "; -help-all lists all flags"
    raise UsageError(f"flag provided but not defined: -{name}{hint}")


def _read(flag: Flag, text: str, earlier: FlagValue | None) -> FlagValue:
    try:
        value = parse_value(flag, text)
    except ValueError as error:
        what = "boolean value" if flag.kind is FlagType.BOOL else "value"
        raise UsageError(f'invalid {what} "{text}" for flag -{flag.name}: {error}') from None
    if isinstance(value, tuple) and isinstance(earlier, tuple):
        return earlier + value
    return value


def _left_over(word: str, last: Flag | None) -> UsageError:
    if last is not None and last.kind is FlagType.BOOL and word in GO_BOOLEANS:
        return UsageError(f"unexpected argument '{word}': write -{last.name}={word}")
    rule = "every option begins with '-' and takes at most one value; anything else comes first"
    return UsageError(f"unexpected argument '{word}': {rule}")


def usage(program: str, flags: Sequence[Flag], *, everything: bool) -> str:
    """Return the help text for the common flags, or for all."""
    shown = [flag for flag in flags if everything or flag.common]
    hidden = "" if len(shown) == len(flags) else "\nThese are the common flags; -help-all shows all of them.\n"
    return f"Usage of {program}:\n" + "".join(map(_line, sorted(shown, key=lambda flag: flag.name))) + hidden


def _line(flag: Flag) -> str:
    default = format_value(flag.kind, flag.default)
    shown = f' (default "{default}")' if default not in {"", "false"} else ""
    takes = "" if flag.kind is FlagType.BOOL else f" {placeholder(flag)}"
    return f"  -{flag.name}{takes}\n\t{flag.help}{shown}\n"


def placeholder(flag: Flag) -> str:
    """Return the word that stands for the value of a flag."""
    return "string" if flag.kind is FlagType.STRINGS else flag.kind.value


def parse_value(flag: Flag, text: str) -> FlagValue:
    """Parse a flag's value. Raises ValueError, which says what is valid."""
    match flag.kind:
        case FlagType.STRING:
            if flag.low and not text:
                raise ValueError("must not be empty")
            return text
        case FlagType.STRINGS:
            return (text,)
        case FlagType.BOOL:
            return go_boolean(text)
        case FlagType.INT:
            return _within_limits(flag, _parse_int(text))
        case FlagType.DURATION:
            return _within_limits(flag, parse_go_duration(text))


def _within_limits(flag: Flag, number: float) -> float:
    if (flag.low is not None and number < flag.low) or (flag.high is not None and number > flag.high):
        low, high = (None if bound is None else format_value(flag.kind, bound) for bound in (flag.low, flag.high))
        raise ValueError(f"must be {f'at least {low}' if high is None else f'between {low} and {high}'}")
    return number


def _parse_int(text: str) -> int:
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


def format_value(kind: FlagType, value: FlagValue) -> str:
    """Format a value as a command line accepts it."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ",".join(value)
    return format_go_duration(float(value)) if kind is FlagType.DURATION else str(value)
