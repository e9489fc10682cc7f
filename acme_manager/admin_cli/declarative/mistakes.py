"""The mistakes in resource files, each with its file and line."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import format_count

MAX_MISTAKES = 1000  # the search in a file stops at this number
_MAX_LISTED_MISTAKES = 100
_MAX_LINE_CHARACTERS = 1000  # a message may quote a value of any size


class Mistake(NamedTuple):
    """A mistake in a file. `path` leads to the value, such as `tokens[0].scope`, and is empty for the whole file."""

    file: str
    line: int
    path: str
    message: str

    def format(self) -> str:
        """Return `FILE:LINE: PATH: MESSAGE`, which editors and CI systems can follow."""
        text = ": ".join(filter(None, (f"{self.file}:{self.line}", self.path, self.message)))
        if len(text) <= _MAX_LINE_CHARACTERS:
            return text
        return f"{text[: _MAX_LINE_CHARACTERS // 2]} … {text[-_MAX_LINE_CHARACTERS // 2 :]}"


class InvalidFile(InvalidInput):
    """One or more files have mistakes."""

    def __init__(self, mistakes: Iterable[Mistake]) -> None:
        self.mistakes = sorted(dict.fromkeys(mistakes), key=lambda mistake: (mistake.file, mistake.line))
        file_count = len({mistake.file for mistake in self.mistakes})
        subject = f"{self.mistakes[0].file} has" if file_count == 1 else f"{file_count} files have"
        lines = [f"{subject} {format_count(len(self.mistakes), 'mistake')}. Nothing was changed."]
        lines += (mistake.format() for mistake in self.mistakes[:_MAX_LISTED_MISTAKES])
        if len(self.mistakes) > _MAX_LISTED_MISTAKES:
            lines.append(f"Only the first {_MAX_LISTED_MISTAKES} mistakes are listed.")
        super().__init__("\n".join(lines))
