"""Keeps what has been read from one configuration, so that consecutive plans read only what an edit has changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Any, TypeVar

from acme_manager.common.util.files import get_file_fingerprints

_Result = TypeVar("_Result")

_SHOWN_FILES = "shown files"  # the source of the results that depend on `NarrowReadings.show_only`


class ConfigReadings:
    """Results by key, for files that don't change on disk. A result is dropped with any result that it has used."""

    has_all_sites = True

    def __init__(self) -> None:
        self.is_safe_to_run = False  # the files have passed `WebServerDriver.require_safe_to_run`
        self.loaded_paths: Collection[Path] = ()  # whose permissions that check examines; empty before the check
        self._fingerprints: dict[Path, object] = {}  # of each file and folder, before its first reading
        self._host_facts: dict[str, Any] = {}
        self._results: dict[Hashable, Any] = {}
        self._users = defaultdict[Hashable, set[Hashable]](set)  # of each result, and of each file's planned text
        self._running: list[Hashable] = []
        self._planned_texts: Mapping[Path, str] = {}
        self._planned_files = defaultdict[Path, set[Path]](set)  # by folder

    def record_fingerprint(self, path: Path, fingerprint: object) -> None:
        """Record the state of a file or folder that is about to be read."""
        self._fingerprints.setdefault(path, fingerprint)

    def have_files_changed(self) -> bool:
        """Return True if a file or folder has changed since its first reading. Any thread may call this method."""
        return any(get_file_fingerprints(path) != known for path, known in self._fingerprints.copy().items())

    def observe_once(self, fact: str, observe: Callable[[], _Result]) -> _Result:
        """Return a fact about the host that the files don't show, and call `observe` once for each observation."""
        if fact not in self._host_facts:
            self._host_facts[fact] = observe()
        result: _Result = self._host_facts[fact]
        return result

    def start_observation(self) -> None:
        """Forget everything that does not follow from the files' contents, such as the check of their permissions."""
        self.is_safe_to_run = False
        self._host_facts.clear()

    def use_planned_texts(self, texts: Mapping[Path, str]) -> None:
        """Make some texts the planned texts, and drop the results that depend on a different text."""
        previous = self._planned_texts
        if texts is not previous:
            self._drop_users(path for path, _ in previous.items() ^ texts.items())
            for path in previous.keys() ^ texts.keys():
                self._planned_files[path.parent] ^= {path}
                self._drop_users([path.parent])
            self._planned_texts = texts

    def get_planned_files(self, folder: Path) -> AbstractSet[Path]:
        """Return the files of a folder that have a planned text."""
        self._record_use(folder)
        return self._planned_files[folder]

    def get_planned_text(self, path: Path) -> str | None:
        """Return the planned text of a file; None if the file has no edit."""
        self._record_use(path)
        return self._planned_texts.get(path)

    def read_once(self, key: Hashable, read: Callable[[], _Result]) -> _Result:
        """Return the result for a key, and call `read` if there is no such result yet."""
        self._record_use(key)
        if key not in self._results:
            self._running.append(key)
            try:
                self._results[key] = read()
            finally:
                self._running.pop()
        result: _Result = self._results[key]
        return result

    def select_visible(self, entries: frozenset[Path]) -> frozenset[Path]:
        """Return the entries of a folder that belong to the configuration."""
        return entries

    def _record_use(self, source: Hashable) -> None:
        if self._running:
            self._users[source].add(self._running[-1])

    def _drop_users(self, sources: Iterable[Hashable]) -> None:
        pending = list(sources)
        while pending:
            for key in self._users.pop(pending.pop(), ()):
                self._results.pop(key, None)
                pending.append(key)


class NarrowReadings(ConfigReadings):
    """The readings of a configuration whose folders lack the `optional_files`, except for those that are shown."""

    has_all_sites = False

    def __init__(self, optional_files: Collection[Path]) -> None:
        super().__init__()
        self.is_safe_to_run = True  # `NarrowPlanner` checks all files, also the hidden files
        self._optional_files = frozenset(optional_files)
        self._hidden_files = self._optional_files
        self._accepted_texts: dict[Path, str] = {}
        self._accepted_files = defaultdict[Path, set[Path]](set)  # by folder

    def show_only(self, files: Collection[Path]) -> None:
        """Hide all other optional files, and drop the results that depend on the earlier selection."""
        self._hidden_files = self._optional_files.difference(files)
        self._drop_users([_SHOWN_FILES])

    def accept_text(self, path: Path, text: str) -> None:
        """Give a file a text in all further plans, so that no plan has to list the edits of all earlier plans."""
        self._accepted_texts[path] = text
        self._accepted_files[path.parent].add(path)
        self._drop_users([path, path.parent])

    def get_planned_files(self, folder: Path) -> AbstractSet[Path]:
        """Return the files of a folder that have a planned or an accepted text."""
        return super().get_planned_files(folder) | self._accepted_files[folder]

    def get_planned_text(self, path: Path) -> str | None:
        """Return the planned text of a file, or else its accepted text; None if the file has no edit."""
        text = super().get_planned_text(path)
        return self._accepted_texts.get(path) if text is None else text

    def select_visible(self, entries: frozenset[Path]) -> frozenset[Path]:
        """Return the entries of a folder that are not hidden."""
        if not self._optional_files.isdisjoint(entries):
            self._record_use(_SHOWN_FILES)
        return entries - self._hidden_files
