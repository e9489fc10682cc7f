"""Switches sites from the TLS options in another ACME client's folder to copies, so that the client can be removed.

The copies are in the web server's own folder: no other package deletes that folder, and SELinux labels its new files
as the web server's configuration.
"""

from __future__ import annotations

import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    PlannedConfigFiles,
    Replacement,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    apply_replacements,
    build_file_edits,
    explain_generated_file,
    merge_edits,
)
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.web_config.client_folders import find_client_references, is_in_client_folder
from acme_manager.agent.web_config.model import FileReference, ServerSites

_COPIES_FOLDER_NAME = "acme-manager"


def add_option_copies(
    server: WebServerDriver,
    change: WebServerConfigChange,
    certificate_file: Path,
    earlier_edits: Sequence[ConfigFileEdit],
    readings: ConfigReadings,
) -> WebServerConfigChange:
    """Extend a change with the copies for the sites that then have a certificate file. Raises WebConfigUnreadable."""
    copying = plan_option_copies(
        server, lambda file: file == certificate_file, [*earlier_edits, *change.edits], readings
    )
    edits = merge_edits([*change.edits, *copying.edits])
    return replace(change, edits=edits, warnings=[*change.warnings, *copying.warnings])


def plan_option_copies(
    server: WebServerDriver,
    is_managed: Callable[[Path], bool],
    earlier_edits: Sequence[ConfigFileEdit] = (),
    readings: ConfigReadings | None = None,
) -> WebServerConfigChange:
    """Return the change for the sites whose certificate file `is_managed`. Raises WebConfigUnreadable.

    The change has a warning for each line that the user has to change.
    """
    if server.read_sites is None:
        return WebServerConfigChange(edits=())
    files = PlannedConfigFiles(earlier_edits, readings)
    sites = server.read_sites(files)
    return _CopyPlanner(files, sites, find_client_references(sites, is_managed)).plan()


class _CopyPlanner:
    """Plans the copies for some references, and the edits of the lines that have the references."""

    def __init__(self, files: PlannedConfigFiles, sites: ServerSites, references: Sequence[FileReference]) -> None:
        assert sites.main_file is not None
        self._files = files
        self._main_file = sites.main_file
        self._site_files = {site.block.path for site in sites.tls} | {block.path for block, _ in sites.plain}
        self._references_by_file = defaultdict[Path, list[FileReference]](list)
        for reference in references:
            self._references_by_file[reference.directive.path].append(reference)
        self._copies: dict[Path, ConfigFileEdit] = {}
        self._warnings: list[str] = []

    def plan(self) -> WebServerConfigChange:
        """Return the change. The client's own files stay as they are, and only their copies are edited."""
        replacements = {
            path: self._switch_references(references)
            for path, references in self._references_by_file.items()
            if not is_in_client_folder(path, self._main_file)
        }
        edits = [*self._copies.values(), *build_file_edits(self._files, replacements)]
        return WebServerConfigChange(edits=edits, warnings=list(dict.fromkeys(self._warnings)))

    def _switch_references(self, references: Iterable[FileReference]) -> Sequence[Replacement]:
        replacements = []
        for reference in references:
            try:
                replacements.append(self._switch_reference(reference))
            except WebServerRefused as refusal:
                self._warnings.append(
                    f"Warning: {reference.directive.path} still needs {reference.path}, because {refusal}. Before you "
                    f"remove the old ACME client, put a copy below {self._main_file.parent}, and change that line."
                )
        return replacements

    def _switch_reference(self, reference: FileReference) -> Replacement:
        """Plan the copy for a reference, and return the replacement of its path. Raises WebServerRefused."""
        directive = reference.directive
        text = self._files.read_text(directive.path)
        argument = directive.words[-1]
        start = text.rfind(argument, directive.start, directive.end)
        obstacle = explain_generated_file(directive.path, text)
        if obstacle:
            raise WebServerRefused(obstacle)
        if start < 0:
            raise WebServerRefused("the line has a variable")
        if not reference.path.is_file():
            raise WebServerRefused("that path is not a single file")
        if reference.path in self._site_files:
            raise WebServerRefused("that file contains sites")
        return Replacement(start, start + len(argument), str(self._plan_copy(reference.path)))

    def _plan_copy(self, source: Path) -> Path:
        """Return the path of a copy. An existing copy with other content stays as it is, for the sites that use it."""
        with self._files.enter_block(source):
            replacements = self._switch_references(self._references_by_file.get(source, ()))
        text = apply_replacements(self._files.read_text(source), replacements) or "\n"  # empty means a missing file
        folder = self._main_file.parent / _COPIES_FOLDER_NAME
        numbered_names = (f"{source.stem}-{number}{source.suffix}" for number in count(2))
        path = folder / source.name
        while self._read_copy(path) not in {None, text}:
            path = folder / next(numbered_names)
        if self._read_copy(path) is None:
            mode = 0o644 if _is_public(source) else 0o600
            self._copies[path] = ConfigFileEdit(path=path, before="", after=text, copied_from=source, mode=mode)
        return path

    def _read_copy(self, path: Path) -> str | None:
        if path in self._copies:
            return self._copies[path].after
        return self._files.read_text(path) if self._files.exists(path) else None


def _is_public(file: Path) -> bool:
    """Return True if all users can read a file, and root owns the file and its folders."""
    statuses = (path.stat() for path in (file, *file.parents, *file.resolve().parents))
    return all(status.st_uid == 0 and status.st_mode & stat.S_IROTH for status in statuses)
