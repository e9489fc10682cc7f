"""The mistakes in a file, each with its line."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from acme_manager.admin_cli.errors import InvalidInput
from acme_manager.admin_cli.text import format_count

_MAX_LISTED_MISTAKES = 100


class Mistake(NamedTuple):
    """A mistake in a file. `path` leads to the value, such as `tokens[0].scope`, and is empty for the whole file."""

    line: int
    path: str
    message: str


class InvalidFile(InvalidInput):
    """A file has mistakes. Each is printed as `FILE:LINE: PATH: MESSAGE`, which editors and CI systems can follow."""

    def __init__(self, file_name: str, mistakes: Iterable[Mistake]) -> None:
        self.file_name = file_name
        self.mistakes = sorted(dict.fromkeys(mistakes), key=lambda mistake: mistake.line)
        lines = [f"{file_name} has {format_count(len(self.mistakes), 'mistake')}. Nothing was changed."]
        lines += (
            ": ".join(filter(None, (f"{file_name}:{mistake.line}", mistake.path, mistake.message)))
            for mistake in self.mistakes[:_MAX_LISTED_MISTAKES]
        )
        if len(self.mistakes) > _MAX_LISTED_MISTAKES:
            lines.append(f"Only the first {_MAX_LISTED_MISTAKES} mistakes are listed.")
        super().__init__("\n".join(lines))
