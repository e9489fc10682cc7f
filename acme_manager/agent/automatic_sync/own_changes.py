"""The unfinished changes that automatic sync has made to the web servers' files. Everything here blocks.

A run records each change before the first write. The record tells the agent's own edits from a person's drafts, and
lets the next run revert the change after a kill.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path

import msgspec

from acme_manager.agent.files.folders import write_text_durably
from acme_manager.agent.files.layout import OWN_CHANGES_FILE_PREFIX
from acme_manager.agent.host.identity import get_reported_host_name

FileDigests = Mapping[bytes, str]
"""The digest of each file of a configuration, by path. Paths are bytes, because they need not be UTF-8."""

_APACHE_MODULES_FOLDER_NAME = "mods-enabled"


class OwnEdit(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a file before and after a change. An empty content stands for a missing file."""

    path: bytes
    before: bytes
    after: bytes


class OwnChange(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """One change of a web server. At the Unix time `started_at`, the web server had no drafts."""

    started_at: float
    edits: Sequence[OwnEdit]
    new_modules: Sequence[str] = ()  # of Apache

    def explains(self, loaded: FileDigests, current: FileDigests) -> bool:
        """Return True if this change or its rollback has caused all differences between two sets of files."""
        changed_paths = (path for path in loaded.keys() | current.keys() if loaded.get(path) != current.get(path))
        try:
            return all(
                self._explains_file(Path(os.fsdecode(path)), loaded.get(path), current.get(path))
                for path in changed_paths
            )
        except OSError:  # a file has changed just now
            return False

    def may_have_written(self, path: Path, digest: str | None) -> bool:
        """Return True if a file is as this change or its rollback leaves it. None stands for a missing file."""
        own_digests = self._digests_by_file.get(os.path.realpath(path), ())
        return self._is_module_folder(path.parent) or (digest or compute_file_digest(b"")) in own_digests

    def may_have_changed_last(self, folder: Path) -> bool:
        """Return True unless a folder's entries have changed after this change's last write there. Raises OSError."""
        paths = (Path(os.fsdecode(edit.path)) for edit in self.edits)
        write_times = [
            path.stat().st_ctime if path.exists() else math.inf for path in paths if path.is_relative_to(folder)
        ]
        return self._is_module_folder(folder) or folder.stat().st_mtime <= max(write_times, default=0)

    def _is_module_folder(self, folder: Path) -> bool:
        return bool(self.new_modules) and folder.name == _APACHE_MODULES_FOLDER_NAME

    @cached_property
    def _digests_by_file(self) -> Mapping[str, set[str]]:
        return {
            os.path.realpath(os.fsdecode(edit.path)): set(map(compute_file_digest, (edit.before, edit.after)))
            for edit in self.edits
        }

    def _explains_file(self, path: Path, loaded: str | None, current: str | None) -> bool:
        """Judge one file. A digest is None if that configuration doesn't include the file.

        An untouched file enters or leaves the configuration only because of another file, which is judged separately.
        """
        if self._is_module_folder(path.parent) and None in {loaded, current}:
            return True
        if current is None:
            current = compute_file_digest(path.read_bytes() if path.exists() else b"")
        own_digests = self._digests_by_file.get(os.path.realpath(path))
        if own_digests:
            return current in own_digests and loaded in {*own_digests, None}
        if loaded is None:
            return max(path.stat().st_ctime, path.lstat().st_ctime) < self.started_at
        return current == loaded


def compute_file_digest(content: bytes) -> str:
    """Return the SHA-256 of a file's content."""
    return hashlib.sha256(content).hexdigest()


def load_own_changes(folder: Path) -> dict[str, OwnChange]:
    """Return the unfinished changes by web server; empty if the file is missing or damaged. Raises OSError."""
    try:
        return msgspec.json.decode(_get_path(folder).read_bytes(), type=dict[str, OwnChange])
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return {}


def save_own_changes(folder: Path, changes: Mapping[str, OwnChange]) -> None:
    """Store the changes, which only root can read because a site's file may have passwords. Raises OSError."""
    if changes:
        write_text_durably(_get_path(folder), msgspec.json.encode(changes).decode())
    else:
        _get_path(folder).unlink(missing_ok=True)


def _get_path(folder: Path) -> Path:
    return folder / f"{OWN_CHANGES_FILE_PREFIX}{get_reported_host_name()}.json"
