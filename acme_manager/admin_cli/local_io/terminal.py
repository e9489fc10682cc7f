"""Draws wrapped tables and progress bars with Rich. Only `output.py` imports this module, and only for a terminal."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from rich.cells import cell_len
from rich.console import Console
from rich.progress import BarColumn, Progress, SpinnerColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from acme_manager.admin_cli.messages.text import escape_control_characters

_COLUMN_GAP_WIDTH = 2


def print_wrapped_table(headings: Sequence[str], rows: Sequence[Sequence[tuple[str, str | None]]]) -> None:
    """Print a table that fits the window, without cutting off any text. A cell is escaped text and its color."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    console = Console()
    columns = [[heading, *(row[index][0] for row in rows)] for index, heading in enumerate(headings)]
    widths = compute_column_widths(columns, console.width - _COLUMN_GAP_WIDTH * (len(columns) - 1))
    for heading, width in zip(headings, widths, strict=True):
        table.add_column(Text(heading), overflow="fold", width=width)
    for row in rows:
        table.add_row(*(Text(text, style=color or "") for text, color in row))
    console.print(table)


def compute_column_widths(columns: Sequence[Sequence[str]], available_width: int) -> list[int]:
    """Divide a width among columns of texts, so that words such as IDs and names stay whole if possible.

    Every column first grows to its longest word, and then to its longest text. The narrowest column grows first.
    """
    longest_words = [max(map(cell_len, " ".join(texts).split()), default=1) for texts in columns]
    longest_texts = [max(map(cell_len, texts)) for texts in columns]
    widths = [1] * len(columns)
    for targets in (longest_words, longest_texts):
        while sum(widths) < available_width:
            too_narrow = [index for index, target in enumerate(targets) if widths[index] < target]
            if not too_narrow:
                break
            widths[min(too_narrow, key=widths.__getitem__)] += 1
    return widths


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
