"""Splits comma-separated lists, such as the additional names of a certificate or the value of a flag."""

from __future__ import annotations


def split_comma_list(text: str) -> list[str]:
    """Return the entries in their order, without surrounding whitespace and without empty entries."""
    return list(filter(None, map(str.strip, text.split(","))))
