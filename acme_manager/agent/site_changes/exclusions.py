"""Finds the sites that a person has excluded in advance, with a comment in the web server's files. Reading blocks."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import read_haproxy_sections
from acme_manager.agent.web_config.model import Directive

EXCLUSION_COMMENT = "# acme-manager: ignore"
_COMMENT = re.compile(r"#[ \t]*acme-manager[ \t]*:[ \t]*ignore\b", re.IGNORECASE)


def is_block_excluded(text: str, block: Directive) -> bool:
    """Return True if a site of nginx or Apache has the comment inside its block in `text`, or on the line above."""
    line_start = text.rfind("\n", 0, block.start) + 1
    previous_line_start = text.rfind("\n", 0, max(line_start - 1, 0)) + 1
    previous_line = text[previous_line_start:line_start]
    return bool(_COMMENT.search(text, block.start, block.end) or _COMMENT.match(previous_line.lstrip()))


def list_excluded_haproxy_names(files: ConfigFiles, paths: Sequence[Path]) -> Iterator[str]:
    """Yield the words of the lines that end with the comment, because HAProxy has no block for a site."""
    for section in read_haproxy_sections(files, paths):
        text = files.read_text(section.path)
        for line in section.children:
            if _COMMENT.search(text, line.start, line.end):
                yield from (word.lower().partition(":")[0] for word in line.words)
