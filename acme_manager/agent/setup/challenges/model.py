"""A change of the challenge routes, and how a web server's files show a route.

The files are the only record of a route. A site of nginx or Apache has one line, which includes the route's file.
HAProxy can't include files, so comments mark the lines of its route.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.relay.activation import RELAY_ADDRESS
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, Replacement, get_newline

RELAY_UPSTREAM = "{}:{}".format(*RELAY_ADDRESS)
CHALLENGE_PATTERN = "/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)"
ROUTE_FILE_NAME = "challenge-route.conf"
ROUTE_FILE_PATTERN = "challenge-route*.conf"  # with a wildcard, a missing file or folder is no error
BEGIN_MARKER = "# BEGIN acme-manager challenge route"
END_MARKER = "# END acme-manager challenge route"
INCLUDE_LINE = re.compile(
    rf"(?:^|(?<=\{{))[ \t]*(?:include|IncludeOptional) \S+/{re.escape(ROUTE_FILE_PATTERN)};?[ \t]*\r?\n", re.MULTILINE
)
_MARKED_LINES = re.compile(rf"[ \t]*{BEGIN_MARKER}(?:(?!{BEGIN_MARKER}).)*?{END_MARKER}[^\n]*\n?", re.DOTALL)
_REST_OF_LINE = re.compile(r"[ \t]*(?:#[^\n]*)?\r?\n")


@attrs.frozen(kw_only=True)
class RouteRequest:
    """The sites of the names in `add` get the route. The sites of `remove` lose it, unless another name needs it."""

    add: Collection[str] = ()
    remove: Collection[str] = ()
    keep: Collection[str] = ()
    needs_relay: bool  # any certificate of the host needs a route after the change


@attrs.define
class RoutePlacement:
    """The changes to files without marked lines, and the reasons why names can't get the route."""

    replacements: dict[Path, list[Replacement]] = attrs.field(factory=dict)
    edited_sites: set[str] = attrs.field(factory=set)  # the keys of the sites whose include line is the agent's
    route_file_edits: Sequence[ConfigFileEdit] = ()
    left_out: dict[str, str] = attrs.field(factory=dict)
    needs_manual_route: set[str] = attrs.field(factory=set)
    warnings: list[str] = attrs.field(factory=list)
    modules: Sequence[str] = ()  # of Apache, to enable

    def leave_to_user(self, names: Collection[str], reason: str) -> None:
        """Leave out names whose route works once the user adds its lines."""
        self.left_out |= dict.fromkeys(names, reason)
        self.needs_manual_route.update(names)

    def insert(self, path: Path, text: str, offset: int, lines: Iterable[str], indentation: str = "") -> None:
        """Insert lines at an offset of a file's text, or after that line if the rest is blank or a comment."""
        newline = get_newline(text)
        inserted = "".join(f"{indentation}{line}{newline}" for line in lines)
        rest_of_line = _REST_OF_LINE.match(text, offset)
        if not text.endswith("\n", 0, offset):
            if rest_of_line:
                offset = rest_of_line.end()
            elif offset == len(text):
                inserted = newline + inserted
        self.replacements.setdefault(path, []).append(Replacement(offset, offset, inserted))


def list_marked_blocks(text: str) -> list[str]:
    """Return each block of marked lines in a file."""
    return _MARKED_LINES.findall(text) if BEGIN_MARKER in text else []


def count_routes(text: str) -> int:
    """Return the number of marked blocks and include lines in a file."""
    return text.count(BEGIN_MARKER) + len(INCLUDE_LINE.findall(text))


def strip_marked_lines(text: str) -> str:
    """Return a file's text without the marked lines."""
    return _MARKED_LINES.sub("", text) if BEGIN_MARKER in text else text


def find_marked_offset(text: str, line: str) -> int | None:
    """Return where the marked block that has a line belongs in the text without marked lines; None if none has it."""
    marked_length = 0
    for block in _MARKED_LINES.finditer(text):
        if line in map(str.strip, block[0].splitlines()):
            return block.start() - marked_length
        marked_length += len(block[0])
    return None


def strip_routes(text: str) -> str:
    """Return a file's text without the marked lines and the include lines."""
    return INCLUDE_LINE.sub("", strip_marked_lines(text))
