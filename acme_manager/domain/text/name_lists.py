"""Formats lists of names for messages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice

MAX_LISTED_NAMES = 10
_MAX_NAMES_IN_TITLE = 3


def format_truncated_name_list(names: Iterable[object], total: int | None = None) -> str:
    """Return the first names, separated by commas, and the number of further names.

    If the `total` number of names is given, only the listed names are read.
    """
    remaining = iter(names)
    listed = [str(name) for name in islice(remaining, MAX_LISTED_NAMES)]
    unlisted_count = sum(1 for _ in remaining) if total is None else total - len(listed)
    more = f" and {unlisted_count} more" if unlisted_count else ""
    return ", ".join(listed) + more


def format_names_for_title(names: Sequence[str]) -> str:
    """Return so few names that they fit into the subject of a mail, and the number of further names."""
    return format_truncated_name_list(names[:_MAX_NAMES_IN_TITLE], len(names))
