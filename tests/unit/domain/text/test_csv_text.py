"""Tests CSV encoding and escaping for spreadsheets."""

from __future__ import annotations

import csv

import pytest

from acme_manager.domain.text.csv_text import encode_csv_rows, escape_csv_cell, escape_spreadsheet_cell


@pytest.mark.parametrize(
    ("text", "cell"),
    [
        ("www.example.com", "www.example.com"),
        ("=cmd|' /C calc'!A0", "'=cmd|' /C calc'!A0"),
        ("a; @SUM(1)", "a;' @SUM(1)"),
        ("\uff1d1+1", "'\uff1d1+1"),
        ("a\x1b[2J", "a\N{REPLACEMENT CHARACTER}[2J"),
    ],
)
def test_formulas_and_control_characters_are_escaped(text: str, cell: str) -> None:
    assert (escape_csv_cell(text), escape_spreadsheet_cell(text)) == (cell, cell)


def test_numeric_serials_are_escaped_only_for_spreadsheets() -> None:
    for serial in ("1234567890123456", "12e45"):
        assert (escape_csv_cell(serial), escape_spreadsheet_cell(serial)) == (serial, f"'{serial}")


def test_rows_round_trip() -> None:
    rows = [["a", 'b "c", d'], ["e\r\nf", ""]]
    assert list(csv.reader(encode_csv_rows(rows).decode().splitlines(keepends=True))) == rows
