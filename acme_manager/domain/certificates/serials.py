"""The form in which serial numbers are stored and compared: lower-case hex without leading zeros."""

from __future__ import annotations


def normalize_serial(text: str) -> str:
    """Convert a serial number to the stored form, from any format that tools print or that our CSV files use."""
    return text.lower().lstrip("'").removeprefix("0x").replace(":", "").replace(" ", "").lstrip("0")
