"""Draws wrapped tables and progress bars with Rich. Only `output.py` imports this module, and only for a terminal."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, Progress, SpinnerColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from acme_manager.admin_cli.text import escape_control_characters

_MAX_UNWRAPPED_COLUMN_CHARACTERS = 16


def print_wrapped_table(headings: Sequence[str], rows: Sequence[Sequence[tuple[str, str | None]]]) -> None:
    """Print a table that fits the window, without cutting off any text. A cell is escaped text and its color."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for index, heading in enumerate(headings):
        is_narrow = all(len(row[index][0]) <= _MAX_UNWRAPPED_COLUMN_CHARACTERS for row in rows)
        table.add_column(Text(heading), overflow="fold", no_wrap=is_narrow)
    for row in rows:
        table.add_row(*(Text(text, style=color or "") for text, color in row))
    Console().print(table)


@contextmanager
def show_progress_bar(description: str) -> Iterator[Callable[[str, int, int], None]]:
    """Show a progress bar on standard error, and yield the function that updates it."""
    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}", markup=False),
        BarColumn(bar_width=20),
        TaskProgressColumn(),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as progress:
        task = progress.add_task(escape_control_characters(description), total=None)

        def update(description: str, completed: int, total: int) -> None:
            text = escape_control_characters(description)
            progress.update(task, description=text, completed=completed, total=total or None)

        yield update
