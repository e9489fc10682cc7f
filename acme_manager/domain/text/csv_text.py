"""Writes CSV that is safe to open: cells contain user input, which spreadsheets could evaluate as formulas."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Sequence

# In much of Europe, `;` starts a new cell even in comma-separated files. Excel also reads full-width signs.
_FORMULA_START = re.compile(r"""(^|;)(?=[\s"']*[=+@\uff1d\uff0b\uff0d\uff20-])""")
# Spreadsheets keep only 15 digits of a number, and also read `12e45` as a number.
_LOSSY_NUMBER = re.compile(r"\d{16,}|\d+e\d+", re.IGNORECASE)


def escape_csv_cell(text: str) -> str:
    """Escape text that a spreadsheet would evaluate as a formula, or a terminal as a control sequence."""
    if not text.isprintable():
        text = "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text)
    return _FORMULA_START.sub(r"\1'", text)


def escape_spreadsheet_cell(text: str) -> str:
    """Escape a cell, including serial numbers that a spreadsheet would round. Not for CSV that programs read."""
    return f"'{text}" if _LOSSY_NUMBER.fullmatch(text) else escape_csv_cell(text)


def encode_csv_rows(rows: Iterable[Sequence[object]]) -> bytes:
    """Encode rows as CSV. The cells must already be escaped."""
    text = io.StringIO()
    csv.writer(text).writerows(rows)
    return text.getvalue().encode()
