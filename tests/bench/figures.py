"""Formats benchmark results."""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence


def say(text: str) -> None:
    """Print and flush, so that a long run shows its progress."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def spread(values: Sequence[float], digits: int = 1) -> str:
    """Format values as `median (min - max)`."""
    median, minimum, maximum = (
        f"{value:.{digits}f}" for value in (statistics.median(values), min(values), max(values))
    )
    return f"{median} ({minimum} - {maximum})"


def ratio(ours: Sequence[float], theirs: Sequence[float], digits: int = 1) -> str:
    """Format the spread of the per-round ratios. Within a round, both sides ran under similar machine load."""
    return spread([numerator / denominator for numerator, denominator in zip(ours, theirs, strict=True)], digits)


def table(rows: Sequence[Sequence[str]]) -> str:
    """Format rows as aligned columns. The first row is the header."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows
    )
