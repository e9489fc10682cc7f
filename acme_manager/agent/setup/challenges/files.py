"""A web server's configuration, as the planning of routes reads it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from acme_manager.agent.file_upgrade.routes import read_listed_names
from acme_manager.agent.setup.challenges.model import BEGIN_MARKER, END_MARKER, list_marked_blocks, strip_marked_lines
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, PlannedConfigFiles, WebServerDriver
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.agent.web_config.site_roles import is_generated_file


class FilesWithoutMarkedLines(PlannedConfigFiles):
    """A whole configuration after some edits, and without its marked lines. Raises WebConfigUnreadable.

    The parsed results in `readings` are of the complete files, and so are shared only if no file has marked lines.
    """

    def __init__(
        self, server: WebServerDriver, edits: Sequence[ConfigFileEdit] = (), readings: ConfigReadings | None = None
    ) -> None:
        super().__init__(edits)
        self._complete_files = PlannedConfigFiles(edits, readings)
        self.texts_on_disk = {edit.path: edit.before for edit in edits}  # of the files that may be edited
        self._stripped_texts: dict[Path, str] = {}
        list(server.list_code_files(self))  # reads every file
        if all(text == self.read_complete_text(path) for path, text in self._stripped_texts.items()):
            self.share_readings_of(self._complete_files)

    @property
    def has_marked_lines(self) -> bool:
        """Whether a file that may be edited has marked lines now."""
        return any(BEGIN_MARKER in text for text in self.texts_on_disk.values())

    @property
    def marked_names(self) -> set[str]:
        """The names that have the route of an earlier release, which a change must replace."""
        return {name for text in self.texts_on_disk.values() for name in read_listed_names(list_marked_blocks(text))}

    def read_complete_text(self, path: Path) -> str:
        """Return a file's planned text with its marked lines."""
        return self._complete_files.read_text(path)

    def exists(self, path: Path) -> bool:
        """Return True if a file or folder exists, or is planned."""
        return self._complete_files.exists(path)

    def expand(self, pattern: Path) -> list[Path]:
        """Return the sorted paths that match a shell pattern."""
        return self._complete_files.expand(pattern)

    def read_text(self, path: Path) -> str:
        """Return a file's planned text. A generated file keeps its marked lines."""
        text = self.read_complete_text(path)  # each time, so that shared readings know which results depend on the file
        if path not in self._stripped_texts:
            if not is_generated_file(text):
                self.texts_on_disk.setdefault(path, text)
                text = strip_marked_lines(text)
                if BEGIN_MARKER in text or END_MARKER in text:
                    raise WebConfigUnreadable(
                        f"a challenge route in {path} lacks its BEGIN or END comment: remove the rest of that route"
                    )
            self._stripped_texts[path] = text
        return self._stripped_texts[path]
