"""Writes and restores the files of a change. An edit of a person or another program always wins."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerDriver, read_text_losslessly
from acme_manager.agent.setup.web_servers.redirect_files import is_redirect_file
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict


class RestoreResult(NamedTuple):
    """The files that were left because someone else has changed them, and the errors of the other files."""

    changed_paths: list[Path]
    problems: list[str]


class EditedFiles:
    """The files of one change. `planned_paths` are all paths that the configuration has with these edits."""

    def __init__(
        self,
        server: WebServerDriver,
        edits: Sequence[ConfigFileEdit],
        planned_paths: Collection[Path],
        interruption: Interruption,
    ) -> None:
        self._server = server
        # New files come first and deletions last, so that no site names a missing file after a kill.
        self._edits = sorted(edits, key=lambda edit: (bool(edit.before), not edit.after))
        self._planned_paths = planned_paths
        self._interruption = interruption
        self._started_edits: list[ConfigFileEdit] = []

    def require_unchanged(self) -> None:
        """Raise Conflict if a file is no longer as the plan has read it. Raises OSError."""
        for edit in self._edits:
            self._require_unchanged(edit)

    def write(self) -> None:
        """Make the edits. Raises OSError, and Conflict before a file that has changed."""
        for edit in self._edits:
            self._require_unchanged(edit)
            self._started_edits.append(edit)
            write_or_remove_file(edit, edit.after)

    def assume_written(self) -> None:
        """Have `restore` revert the edits that an earlier process may have made."""
        self._started_edits = list(self._edits)

    def restore(self) -> RestoreResult:
        """Revert the edits in the files that nobody else has changed. Keep each new file that such a change names."""
        result = RestoreResult(changed_paths=[], problems=[])
        for edit in reversed(self._started_edits):
            if edit.before:
                self._restore_file(edit, result)
        new_files = [edit for edit in self._started_edits if not edit.before]
        for edit in self._select_unnamed(new_files, result.changed_paths):
            self._restore_file(edit, result)
        return result

    def _require_unchanged(self, edit: ConfigFileEdit) -> None:
        if _read_file(edit.path) != edit.before:
            self._interruption.record_edit()
            raise Conflict(f"{edit.path} has changed since the plan was made, so the plan was not applied")

    def _restore_file(self, edit: ConfigFileEdit, result: RestoreResult) -> None:
        try:
            text = _read_file(edit.path)
            if text == edit.after:
                write_or_remove_file(edit, edit.before)
            elif text != edit.before:
                result.changed_paths.append(edit.path)
                self._interruption.record_edit()
        except OSError as error:
            result.problems.append(f"{edit.path}: {error.strerror}")

    def _select_unnamed(
        self, new_files: Sequence[ConfigFileEdit], changed_paths: Collection[Path]
    ) -> Sequence[ConfigFileEdit]:
        """Return the new files that no changed, renamed or copied file of the configuration names."""
        if not new_files:
            return ()
        files = ConfigFiles()
        try:
            list(self._server.list_code_files(files))
        except AcmeManagerError:  # a changed file that can't be read may name any file
            return () if changed_paths else new_files
        own_paths = set(self._planned_paths).difference(changed_paths)
        foreign_text = "\n".join(text for path, text in files.texts.items() if path not in own_paths)
        # An include may be a relative path, or a pattern with another ending.
        return [edit for edit in new_files if f"{edit.path.parent.name}/{edit.path.stem}" not in foreign_text]


def _read_file(path: Path) -> str:
    return read_text_losslessly(path) if path.exists() else ""


def write_or_remove_file(edit: ConfigFileEdit, text: str) -> None:
    """Give the file of an edit this text. An empty text removes the file. Raises OSError."""
    path = edit.path
    if not text:
        path.unlink(missing_ok=True)
        if is_redirect_file(path):
            with suppress(OSError):  # a person may have added files
                path.parent.rmdir()
        return
    is_new = not path.exists()
    for folder in reversed(path.parents):
        if not folder.exists():
            folder.mkdir()
            folder.chmod(0o755)
    write_config_file_atomically(path, text.encode("utf-8", "surrogateescape"))
    if is_new:
        path.chmod(edit.mode)
