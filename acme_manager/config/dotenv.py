"""`.env` files, read as the Go original does (godotenv): variables for the process and its DNS providers.

Nothing here changes `os.environ`: the result is part of the configuration.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from acme_manager.util.files import read_text

_BLANK = " \t\v\f\r\x85\xa0"
_SKIPPED = re.compile(rf"(?:[{_BLANK}\n]|#[^\n]*)*")
_KEY = re.compile(rf"(?:export[{_BLANK}]+)?([A-Za-z0-9_.-]+)[{_BLANK}]*[=:]([{_BLANK}]*)")
_QUOTED = {
    "'": re.compile(r"'((?:[^'\\]|\\.)*)'", re.DOTALL),
    '"': re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL),
}
_UNQUOTED = re.compile(r"[^\r\n]*")
_COMMENT = re.compile(rf"[{_BLANK}]#.*")
_ESCAPE = re.compile(r"\\([^$])", re.DOTALL)
_ESCAPED = {"n": "\n", "r": "\r"}
_SERVICE_NAME = re.compile(r".+_(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_.+)?)")
_SERVICE_URL = re.compile(r"(tcp|udp|sctp)://")
_DOLLAR = re.compile(r"(?<!\\)\$(?=[^'\n]*$)", re.MULTILINE)  # outside of single quotes
_VARIABLE = re.compile(r"\\\$|\$(?:\{([A-Z0-9_]+)\}|([A-Z0-9_]+))")


class DotenvInvalid(ValueError):
    """A `.env` file can't be read. The message has the line number and the remedy, but never a value."""

    def __init__(self, message: str, line: int) -> None:
        super().__init__(f"line {line}: {message}")
        self.line = line


class Variables(dict[str, str]):
    """The variables of a `.env` file, and the references in their values to variables that were not set before."""

    def __init__(self) -> None:
        super().__init__()
        self.unset: list[tuple[str, str]] = []  # (referring variable, undefined variable)


def read(path: Path, *, literal: bool = False) -> Variables:
    """Read a `.env` file, completely or not at all. Raises DotenvInvalid.

    With `literal`, variables in values are not expanded, as in systemd.
    """
    try:
        text = read_text(path)
        return parse(_DOLLAR.sub(r"\\$", text) if literal else text)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise DotenvInvalid("not valid UTF-8: save the file as UTF-8", line) from None


def overlay(process: Mapping[str, str], file: Mapping[str, str] | None) -> dict[str, str]:
    """Merge the variables of the process and of the file. The variables of the process take precedence."""
    return {**(file or {}), **{name: value for name, value in process.items() if not _is_of_a_service(name, value)}}


def _is_of_a_service(name: str, value: str) -> bool:
    """Return whether Kubernetes has set a variable: for a service `pdns`, PDNS_PORT, which looks like a setting."""
    return bool(_SERVICE_NAME.fullmatch(name) or (name.endswith("_PORT") and _SERVICE_URL.match(value)))


def parse(text: str) -> Variables:
    """Parse assignments `KEY=VALUE` or `KEY: VALUE`, each with an optional `export`. Raises DotenvInvalid.

    Single quotes are literal; double quotes support `\\n` and `\\r`; both can span lines. Outside single quotes,
    `$NAME` and `${NAME}` are replaced by the value set earlier in this file, or by nothing if there is none.
    """
    text = text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")
    values = Variables()
    position = _skip(text, 0)
    while position < len(text):
        key = _KEY.match(text, position)
        if key is None:
            raise DotenvInvalid("expected KEY=VALUE, with a key of letters, digits and _ . -", _line(text, position))
        values[key[1]], position = _value(text, key, values)
        position = _skip(text, position)
    return values


def assignment(name: str, value: str) -> str:
    """Return the line that sets a variable to exactly this value."""
    if "'" in value or "\\" in value:
        escaped = re.sub(r'([\\"$])', r"\\\1", value)
        return f'{name}="{escaped}"\n'
    return f"{name}='{value}'\n"


def _skip(text: str, at: int) -> int:
    """Return where the next assignment starts, after whitespace, empty lines and comments."""
    match = _SKIPPED.match(text, at)
    return match.end() if match else at


def _line(text: str, at: int) -> int:
    return text.count("\n", 0, at) + 1


def _value(text: str, key: re.Match[str], earlier: Variables) -> tuple[str, int]:
    """Return the value after a key, and where it ends."""
    position = key.end()
    quote = text[position : position + 1]
    if quote in _QUOTED:
        match = _QUOTED[quote].match(text, position)
        if match is None:
            raise DotenvInvalid(f"the value of {key[1]} is missing its closing {quote}", _line(text, position))
        plain = match[1] if quote == "'" else _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[1], escape[1]), match[1])
        value = plain if quote == "'" else _expand(plain, key[1], earlier)
        return value, match.end()
    # A '#' directly after '=' is part of the value; after whitespace, it starts a comment.
    line = _UNQUOTED.match(text, position)
    end = line.end() if line else position
    return _expand(_COMMENT.sub("", key[2] + text[position:end]).strip(_BLANK), key[1], earlier), end


def _expand(value: str, key: str, earlier: Variables) -> str:
    """Replace variables by their values; `\\$` is a literal dollar sign."""

    def substitute_variable(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name and name not in earlier:
            earlier.unset.append((key, name))
        return earlier.get(name, "") if name else "$"

    return _VARIABLE.sub(substitute_variable, value)
