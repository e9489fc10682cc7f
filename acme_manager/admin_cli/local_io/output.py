"""Prints results to standard output, and messages and questions to standard error.

All text is escaped here, so text from the server never acts as a terminal escape sequence or as Rich markup.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal, NamedTuple, TextIO

import click

from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, read_secret_file, trim_secret, write_file
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import escape_control_characters, format_value

Color = Literal["green", "yellow", "red"]
ProgressUpdate = Callable[[str, int, int], None]  # description, completed steps, total steps (0 if unknown)
Columns = Mapping[str, str | Callable[[Any], object]]  # by heading: a field's name, or a function of the item

_COLOR_BY_SEVERITY: Mapping[str, Color] = {"critical": "red", "warning": "yellow", "ok": "green"}
_COLUMN_GAP = "  "
_EMPTY_CELL = "-"
_MAX_RICH_TABLE_ROWS = 200  # Rich needs about a millisecond for each row


class Colored(NamedTuple):
    """A table cell or field value that has a color on a terminal."""

    value: object
    color: Color | None


def is_terminal(stream: TextIO | None) -> bool:
    """Return whether a stream is a terminal. Python sets a closed standard stream to None."""
    return stream is not None and stream.isatty()


def can_prompt() -> bool:
    """Return whether a person can see a question and answer it."""
    return is_terminal(sys.stdin) and is_terminal(sys.stderr)


def print_json(document: object) -> None:
    """Print a JSON document, in ASCII so that no character can act on a terminal."""
    click.echo(json.dumps(document, indent=2))


def print_line(text: str = "", color: Color | None = None) -> None:
    """Print a result to standard output."""
    click.echo(_apply_color(escape_control_characters(text, keep_line_breaks=True), color))


def print_note(text: str, color: Color | None = None) -> None:
    """Print a message that is not part of the result to standard error."""
    click.echo(_apply_color(escape_control_characters(text, keep_line_breaks=True), color), err=True)


def print_table(headings: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str = "") -> None:
    """Print rows in columns, or the note `empty` if there are no rows.

    On a terminal, cells wrap to fit the window. Otherwise each row is one line, for tools such as grep.
    """
    cells = [[_format_cell(value) for value in row] for row in rows]
    if not cells:
        if empty:
            print_note(empty)
        return
    header = [(heading.upper(), None) for heading in headings]
    widths = [max(len(text) for text, _ in column) for column in zip(header, *cells, strict=True)]
    if is_terminal(sys.stdout) and len(cells) <= _MAX_RICH_TABLE_ROWS and not _fits_terminal(widths):
        from acme_manager.admin_cli.local_io.terminal import print_wrapped_table

        print_wrapped_table([heading for heading, _ in header], cells)
        return
    widths[-1] = 0  # no trailing spaces
    lines = [click.style(_join_cells(header, widths), bold=True), *(_join_cells(row, widths) for row in cells)]
    click.echo("\n".join(lines))


def print_items(items: Iterable[Mapping[str, Any]], columns: Columns, *, empty: str = "") -> None:
    """Print JSON objects as a table. See `Columns`."""
    rows = (
        [item.get(source) if isinstance(source, str) else source(item) for source in columns.values()] for item in items
    )
    print_table(list(columns), rows, empty=empty)


def print_section(heading: str, items: Sequence[Mapping[str, Any]], columns: Columns) -> None:
    """Print a table below a heading, or nothing if there are no items."""
    if items:
        print_heading(heading)
        print_items(items, columns)


def print_or_save(chunks: Iterable[bytes], file_name: str) -> None:
    """Write a text file from the server to a file, or to standard output if the name is `-`."""
    if file_name != STANDARD_STREAM:
        write_file(Path(file_name), chunks, private=False)
        print_note(f"Wrote {file_name}.")
    elif is_terminal(sys.stdout):
        print_line(b"".join(chunks).decode("utf-8-sig", errors="replace").replace("\r\n", "\n").rstrip("\n"))
    else:
        for chunk in chunks:
            click.echo(chunk, nl=False)


def color_by_severity(value: object, severity: str) -> Colored:
    """Return a value in the color of one of the API's severities."""
    return Colored(value, _COLOR_BY_SEVERITY.get(severity))


def print_fields(fields: Iterable[tuple[str, object]]) -> None:
    """Print one line for each label and value, and leave out empty values."""
    formatted = [(escape_control_characters(label), *_format_cell(value, empty="")) for label, value in fields]
    present = [(label, text, color) for label, text, color in formatted if text]
    width = max((len(label) for label, _, _ in present), default=0) + 1
    for label, text, color in present:
        click.echo(f"{f'{label}:':<{width}}{_COLUMN_GAP}{_apply_color(text, color)}")


def print_heading(text: str) -> None:
    """Start a section of a longer result."""
    click.secho(f"\n{escape_control_characters(text)}", bold=True)


def confirm(question: str, *, yes: bool) -> None:
    """Return if `--yes` was given or the user agrees. Raises CliError otherwise, also if there is no terminal."""
    if yes:
        return
    if not can_prompt():
        raise InvalidInput(
            f"this command needs confirmation, but there is no terminal to ask: {question}",
            "Nothing was changed. To confirm, repeat the command with --yes.",
        )
    if not ask_yes_or_no(question, default=False):
        raise CliError("canceled. Nothing was changed")


def ask_yes_or_no(question: str, *, default: bool) -> bool:
    """Return the user's answer. Requires a terminal: see `can_prompt`."""
    return click.confirm(escape_control_characters(question, keep_line_breaks=True), default=default, err=True)


def read_secret(label: str, file_name: str | None, option: str, *, repeat: bool = False) -> str:
    """Return a secret from the file that `option` names, or else from a hidden prompt or standard input."""
    if file_name is not None and not (file_name == STANDARD_STREAM and can_prompt()):
        return read_secret_file(file_name)
    if can_prompt():
        return trim_secret(click.prompt(label, hide_input=True, confirmation_prompt=repeat, err=True))
    try:
        return read_secret_file(STANDARD_STREAM)
    except InvalidInput as error:
        raise InvalidInput(error.message, f"{label}: pipe the value to this command, or use {option} FILE.") from None


@contextmanager
def show_progress(description: str) -> Iterator[ProgressUpdate]:
    """Show a spinner or a progress bar while the block runs, if standard error is a terminal."""
    if not is_terminal(sys.stderr):
        yield lambda _description, _completed, _total: None
        return
    from acme_manager.admin_cli.local_io.terminal import show_progress_bar

    with show_progress_bar(description) as update:
        yield update


def _format_cell(value: object, empty: str = _EMPTY_CELL) -> tuple[str, Color | None]:
    if isinstance(value, Colored):
        return format_value(value.value) or empty, value.color
    return format_value(value) or empty, None


def _join_cells(cells: Sequence[tuple[str, Color | None]], widths: Sequence[int]) -> str:
    padded = (_apply_color(text.ljust(width), color) for (text, color), width in zip(cells, widths, strict=True))
    return _COLUMN_GAP.join(padded)


def _fits_terminal(widths: Sequence[int]) -> bool:
    import shutil

    return sum(widths) + len(_COLUMN_GAP) * (len(widths) - 1) <= shutil.get_terminal_size().columns


def _apply_color(text: str, color: Color | None) -> str:
    """Return the text with color codes, which `click.echo` removes unless it writes to a terminal."""
    return click.style(text, fg=color) if color and not os.environ.get("NO_COLOR") else text
