"""Prints the tables of the subcommands: coloured in a terminal, plain columns elsewhere, JSON on request."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace
from rich.console import Console
from rich.table import Table
from rich.text import Text

from acme_manager.agent.operations.status_rows import StatusRow
from acme_manager.agent.run.plan.model import StepAction
from acme_manager.domain.alerts.severity import Severity

_NON_TERMINAL_WIDTH = 1000  # columns, so that nothing is cut off or wrapped
_NO_CERTIFICATES_MESSAGE = (
    "no certificates to show. `status` shows the certificates in the agent's configuration, and `list` shows those on "
    "the server that this token may read"
)
_TWO_LINE_HEADINGS = ("days_left", "next_renewal")  # wider than their values, and names need the space
_EXPIRY_COLOURS = {Severity.GOOD: "green", Severity.WARN: "yellow", Severity.BAD: "bold red"}
_ACTION_COLOURS = {
    StepAction.KEEP: "dim",
    StepAction.CREATE: "green",
    StepAction.DELETE: "red",
    StepAction.REMOVE: "red",
    StepAction.SCHEDULE: "yellow",
}


def print_certificate_table(rows: Sequence[StatusRow], *, as_json: bool) -> None:
    """Print a table of certificates; columns without any values are left out."""
    if not as_json:
        rows = [replace(row, next_renewal="manual") if row.renewed_manually else row for row in rows]
        rows = [replace(row, next_renewal="paused") if row.renewal_paused else row for row in rows]
    row_dicts = [_convert_row(row, as_json=as_json) for row in rows]
    columns = [name for name in StatusRow.__struct_fields__ if any(row.get(name) is not None for row in row_dicts)]
    print_table_or_json(
        row_dicts, [name for name in columns if name not in {"renewed_manually", "renewal_paused"}], as_json=as_json
    )


def _convert_row(row: StatusRow, *, as_json: bool) -> dict[str, Any]:
    """Return the values of a row. In a table, the days left have the colour of the expiry's severity."""
    values = msgspec.structs.asdict(row)
    del values["expiry_severity"]
    if row.days_left is not None and not as_json:
        values["days_left"] = Text(str(row.days_left), _EXPIRY_COLOURS[row.expiry_severity])
    return values


def print_table_or_json(rows: Sequence[Mapping[str, Any]], columns: Sequence[str], *, as_json: bool) -> None:
    """Print rows as a table with these columns, or with all their fields as JSON."""
    if as_json:
        print(json.dumps(rows, indent=2))
        return
    if not rows:
        print(_NO_CERTIFICATES_MESSAGE, file=sys.stderr)
        return
    output = create_stdout_console()
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in columns:
        heading = name.replace("_", " ").upper()
        if output.is_terminal and name in _TWO_LINE_HEADINGS:
            heading = heading.replace(" ", "\n")
        table.add_column(heading, justify="right" if name == "days_left" else "left", overflow="fold")
    for row in rows:
        cells = [_format_table_cell(name, row[name]) for name in columns]
        plain = [Text(cell.plain.replace("\n", ",")) for cell in cells]
        table.add_row(*(cells if output.is_terminal else plain))
    output.print(table)


def _format_table_cell(column: str, value: Any) -> Text:
    if value is None:
        return Text("-", "dim")
    if isinstance(value, Text):
        return value
    if column == "action":
        return Text(value, _ACTION_COLOURS.get(value, "cyan"))
    if column in {"names", "missing_names"}:
        return Text("\n".join(value) if value else "-")
    if column in {"installed", "served", "delivered"}:
        return Text(value, "green" if value == "yes" else "yellow")
    return Text(str(value))


def create_stdout_console() -> Console:
    """Return the console for standard output."""
    default = Console(highlight=False)
    return default if default.is_terminal else Console(highlight=False, width=_NON_TERMINAL_WIDTH)
