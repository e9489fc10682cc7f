"""`.env` files, read as the Go original does (godotenv): variables for the process and its DNS providers.

Nothing here changes `os.environ`: the result is part of the configuration.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from acme_manager.common.portable.text_files import TextEncodingError
from acme_manager.common.util.files import read_text_file

_BLANK_CHARACTERS = " \t\v\f\r\x85\xa0"
_WHITESPACE_AND_COMMENTS = re.compile(rf"(?:[{_BLANK_CHARACTERS}\n]|#[^\n]*)*")
_KEY = re.compile(
    rf"(?:export[{_BLANK_CHARACTERS}]+)?([A-Za-z0-9_.-]+)[{_BLANK_CHARACTERS}]*[=:]([{_BLANK_CHARACTERS}]*)"
)
_QUOTED = {
    "'": re.compile(r"'((?:[^'\\]|\\.)*)'", re.DOTALL),
    '"': re.compile(r'"((?:[^"\\]|\\.)*)"', re.DOTALL),
}
_UNQUOTED = re.compile(r"[^\r\n]*")
_COMMENT = re.compile(rf"[{_BLANK_CHARACTERS}]#.*")
_ESCAPE = re.compile(r"\\([^$])", re.DOTALL)
_ESCAPED = {"n": "\n", "r": "\r"}
_KUBERNETES_SERVICE_VARIABLE = re.compile(r".+_(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_.+)?)")
_KUBERNETES_SERVICE_URL = re.compile(r"(tcp|udp|sctp)://")
_DOLLAR = re.compile(r"(?<!\\)\$(?=[^'\n]*$)", re.MULTILINE)  # outside of single quotes
_VARIABLE = re.compile(r"\\\$|\$(?:\{([A-Z0-9_]+)\}|([A-Z0-9_]+))")


class DotenvInvalid(ValueError):
    """A `.env` file can't be read. The message has the line number and the remedy, but never a value."""

    def __init__(self, message: str, line: int) -> None:
        super().__init__(f"line {line}: {message}")
        self.line = line


class DotenvVariables(dict[str, str]):
    """The variables of a `.env` file, and the references in their values to variables that were not set before."""

    def __init__(self) -> None:
        super().__init__()
        self.undefined_references: list[tuple[str, str]] = []  # (referring variable, undefined variable)


def read_dotenv(path: Path, *, literal: bool = False) -> DotenvVariables:
    """Read a `.env` file, completely or not at all. Raises DotenvInvalid.

    With `literal`, variables in values are not expanded, as in systemd.
    """
    try:
        text = read_text_file(path)
        return parse_literal_dotenv(text) if literal else parse_dotenv(text)
    except TextEncodingError as error:
        raise DotenvInvalid(f"not valid {error.encoding}: save the file as UTF-8", error.line) from None


def parse_literal_dotenv(text: str) -> DotenvVariables:
    """Parse assignments without expanding the variables in their values, as systemd does. Raises DotenvInvalid."""
    return parse_dotenv(_DOLLAR.sub(r"\\$", text))


def merge_environment(process_variables: Mapping[str, str], file_variables: Mapping[str, str] | None) -> dict[str, str]:
    """Merge the variables of the process and of the file. The variables of the process take precedence."""
    return {
        **(file_variables or {}),
        **{
            name: value for name, value in process_variables.items() if not _is_kubernetes_service_variable(name, value)
        },
    }


def _is_kubernetes_service_variable(name: str, value: str) -> bool:
    """Return whether Kubernetes has set a variable: for a service `pdns`, PDNS_PORT, which looks like a setting."""
    return bool(
        _KUBERNETES_SERVICE_VARIABLE.fullmatch(name)
        or (name.endswith("_PORT") and _KUBERNETES_SERVICE_URL.match(value))
    )


def parse_dotenv(text: str) -> DotenvVariables:
    """Parse assignments `KEY=VALUE` or `KEY: VALUE`, each with an optional `export`. Raises DotenvInvalid.

    Single quotes are literal; double quotes support `\\n` and `\\r`; both can span lines. Outside single quotes,
    `$NAME` and `${NAME}` are replaced by the value set earlier in this file, or by nothing if there is none.
    """
    text = text.replace("\r\n", "\n") if "\n" in text else text.replace("\r", "\n")
    values = DotenvVariables()
    position = _skip_to_next_assignment(text, 0)
    while position < len(text):
        key = _KEY.match(text, position)
        if key is None:
            raise DotenvInvalid(
                "expected KEY=VALUE, with a key of letters, digits and _ . -", _line_number_at(text, position)
            )
        values[key[1]], position = _parse_value(text, key, values)
        position = _skip_to_next_assignment(text, position)
    return values


def format_assignment(name: str, value: str) -> str:
    """Return the line that sets a variable to exactly this value."""
    if "'" in value or "\\" in value:
        escaped = re.sub(r'([\\"$])', r"\\\1", value)
        return f'{name}="{escaped}"\n'
    return f"{name}='{value}'\n"


def _skip_to_next_assignment(text: str, position: int) -> int:
    """Return where the next assignment starts, after whitespace, empty lines and comments."""
    match = _WHITESPACE_AND_COMMENTS.match(text, position)
    return match.end() if match else position


def _line_number_at(text: str, position: int) -> int:
    return text.count("\n", 0, position) + 1


def _parse_value(text: str, key: re.Match[str], earlier_variables: DotenvVariables) -> tuple[str, int]:
    """Return the value after a key, and where it ends."""
    position = key.end()
    quote = text[position : position + 1]
    if quote in _QUOTED:
        match = _QUOTED[quote].match(text, position)
        if match is None:
            raise DotenvInvalid(
                f"the value of {key[1]} is missing its closing {quote}", _line_number_at(text, position)
            )
        plain = match[1] if quote == "'" else _ESCAPE.sub(lambda escape: _ESCAPED.get(escape[1], escape[1]), match[1])
        value = plain if quote == "'" else _expand_variables(plain, key[1], earlier_variables)
        return value, match.end()
    # A '#' directly after '=' is part of the value; after whitespace, it starts a comment.
    line = _UNQUOTED.match(text, position)
    end = line.end() if line else position
    return _expand_variables(
        _COMMENT.sub("", key[2] + text[position:end]).strip(_BLANK_CHARACTERS), key[1], earlier_variables
    ), end


def _expand_variables(value: str, key: str, earlier_variables: DotenvVariables) -> str:
    """Replace variables by their values; `\\$` is a literal dollar sign."""

    def substitute_variable(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name and name not in earlier_variables:
            earlier_variables.undefined_references.append((key, name))
        return earlier_variables.get(name, "") if name else "$"

    return _VARIABLE.sub(substitute_variable, value)
