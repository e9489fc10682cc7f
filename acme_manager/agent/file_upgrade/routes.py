"""Reads the challenge routes of release 0.5.0: marked lines with a list of names, in the files of any web server.

The agent edits these files only as part of a confirmed change, so the next change of the routes replaces such a route.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_NAMES_COMMENT = re.compile(r"# Names: (.*)")


def read_listed_names(marked_blocks: Iterable[str]) -> set[str]:
    """Return the names that the marked blocks of a file list. Today's blocks list no names."""
    return {name for block in marked_blocks for row in _NAMES_COMMENT.findall(block) for name in row.split()}
