"""The form in which serial numbers are stored and compared: lower-case hex without leading zeros."""

from __future__ import annotations

from typing import NewType

Serial = NewType("Serial", str)
"""A serial number in the stored form. A record's `serial` is the text as received, and its `serial_number` a Serial."""


def normalize_serial(text: str) -> Serial:
    """Convert a serial number to the stored form, from any format that tools print or that our CSV files use."""
    return Serial(text.lower().lstrip("'").removeprefix("0x").replace(":", "").replace(" ", "").lstrip("0"))
