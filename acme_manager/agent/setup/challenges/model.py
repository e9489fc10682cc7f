"""A challenge route, and the comments that mark its lines in a web server's files.

The comments are the only record of a route. Every change removes all marked lines, and writes the wanted route anew.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.setup.web_servers.change import Replacement

RELAY_ADDRESS = ("127.0.0.1", 402)  # as in acme-manager-client-relay.socket
RELAY_UPSTREAM = "{}:{}".format(*RELAY_ADDRESS)
CHALLENGE_PATTERN = "/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)$"
BEGIN_MARKER = "# BEGIN acme-manager challenge route"
END_MARKER = "# END acme-manager challenge route"
_MARKED_LINES = re.compile(rf"[ \t]*{BEGIN_MARKER}(?:(?!{BEGIN_MARKER}).)*?{END_MARKER}[^\n]*\n?", re.DOTALL)
_NAMES_LABEL = "# Names: "
_WEBROOT_LABEL = "# Webroot of another ACME client for "
_COMMENT_WIDTH = 100
_REST_OF_LINE = re.compile(r"[ \t]*(?:#[^\n]*)?\r?\n")


@attrs.frozen
class Route:
    """Sends the challenges of `names` to `upstream`, unless one of the `webroots` has a file for the token."""

    names: Sequence[str]
    webroots: Sequence[tuple[str, str]] = ()  # each with its name first
    upstream: str = RELAY_UPSTREAM

    @property
    def webroot_folders(self) -> Sequence[str]:
        """The folders of the webroots."""
        return sorted({folder for _, folder in self.webroots})

    def restrict_to(self, names: Collection[str]) -> Route:
        """Return the route for only these names."""
        return Route(sorted(names), [webroot for webroot in self.webroots if webroot[0] in names], self.upstream)


@attrs.define
class RoutePlacement:
    """The insertions that give a route to files without a route, and the reasons why names can't get the route."""

    insertions: dict[Path, list[Replacement]] = attrs.field(factory=dict)
    left_out: dict[str, str] = attrs.field(factory=dict)
    warnings: list[str] = attrs.field(factory=list)
    modules: Sequence[str] = ()  # of Apache, to enable

    def insert(self, path: Path, text: str, offset: int, lines: Iterable[str], indentation: str = "") -> None:
        """Insert marked lines at an offset of a file's text, or after that line if the rest is blank or a comment."""
        newline = "\r\n" if "\r\n" in text else "\n"
        marked = "".join(f"{indentation}{line}{newline}" for line in (BEGIN_MARKER, *lines, END_MARKER))
        rest_of_line = _REST_OF_LINE.match(text, offset)
        if not text.endswith("\n", 0, offset):
            if rest_of_line:
                offset = rest_of_line.end()
            elif offset == len(text):
                marked = newline + marked
        self.insertions.setdefault(path, []).append(Replacement(offset, offset, marked))


def format_route_comments(route: Route) -> Sequence[str]:
    """Return the comments from which `read_route` reads a route."""
    rows = textwrap.wrap(" ".join(route.names), _COMMENT_WIDTH, break_long_words=False, break_on_hyphens=False)
    webroots = (f"{_WEBROOT_LABEL}{name}: {folder}" for name, folder in route.webroots)
    return [*(_NAMES_LABEL + row for row in rows), *webroots]


def read_route(texts: Iterable[str]) -> Route:
    """Return all names and webroots of the marked lines in some files."""
    marked = "".join(lines for text in texts if BEGIN_MARKER in text for lines in _MARKED_LINES.findall(text))
    names = {name for row in re.findall(f"{_NAMES_LABEL}(.*)", marked) for name in row.split()}
    return Route(sorted(names), sorted(set(re.findall(rf"{_WEBROOT_LABEL}(\S+): (\S+)", marked))))


def strip_routes(text: str) -> str:
    """Return a file's text without the marked lines."""
    return _MARKED_LINES.sub("", text) if BEGIN_MARKER in text else text


def format_host_pattern(name: str) -> str:
    """Return a regular expression for the Host header of a name, which may have a port."""
    return f"^{name.replace('.', '[.]')}(:[0-9]+)?"
