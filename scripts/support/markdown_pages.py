"""Reads the manual's pages, their code blocks for the tests that run them, and their tables."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
Rows = list[list[str]]
Table = Callable[[Rows], Rows]
"""Returns what a table should have, with the head as its first row, from what it has."""
_TABLE = re.compile(r"(?m)^\|.*\n\|[-|]+\|\n((?:\|.*\n)*)")
_CELLS = re.compile(r"(?<!\\)\|")
_PART = re.compile(
    r"(?ms)^#+ (?P<heading>.+?)$|^(?P<margin> *)```(?P<language>\w*) ?(?P<run>\w*)\n(?P<text>.*?)^ *```$"
)


class Block(NamedTuple):
    """A fenced block. `run` is the word after its language, which readers don't see: see common-changes.md."""

    page: str
    heading: str
    language: str
    run: str
    text: str


def pages() -> dict[str, Path]:
    """Return all pages, by their path in the repository."""
    paths = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    return {str(page.relative_to(ROOT)): page for page in sorted(paths)}


def blocks(page: str) -> Iterator[Block]:
    """Yield the blocks of a page, each with the heading above it."""
    heading = ""
    for part in _PART.finditer((ROOT / page).read_text(encoding="utf-8")):
        if part["heading"]:
            heading = part["heading"]
        else:
            text = re.sub(f"(?m)^{part['margin']}", "", part["text"])
            yield Block(page, heading, part["language"], part["run"], text)


def with_tables(text: str, tables: Mapping[str, Table]) -> str:
    """Return the text of a page with the tables below the given headings replaced."""
    for heading, table in tables.items():
        above, title, below = text.partition(f"# {heading}\n")
        match = _TABLE.search(below)
        assert match is not None, f"there is no table below '{heading}'"
        present = [_cells(line) for line in match[0].splitlines() if not line.startswith("|--")]
        text = above + title + below[: match.start()] + markdown_table(table(present)) + "\n" + below[match.end() :]
    return text


def markdown_table(rows: Rows) -> str:
    """Return a table whose head is the first row."""
    head, *body = rows
    return "\n".join([_line(head), "|" + "---|" * len(head), *map(_line, body)])


def escape_cell(text: str) -> str:
    """Escape the characters that would end a table cell."""
    return text.replace("|", r"\|")


def _cells(line: str) -> list[str]:
    return [cell.strip() for cell in _CELLS.split(line)[1:-1]]


def _line(cells: Iterable[str]) -> str:
    return "".join(f"| {cell} " if cell else "| " for cell in cells) + "|"
