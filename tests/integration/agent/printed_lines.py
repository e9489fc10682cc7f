"""Reads the configuration lines that the install command prints for a service."""

from __future__ import annotations

import re


def read_printed_lines(output: str, caption: str) -> str:
    """Return the indented lines below a caption."""
    match = re.search(rf"{re.escape(caption)}.*:\n((?:    .*\n)+)", output)
    assert match, output
    return match[1]
