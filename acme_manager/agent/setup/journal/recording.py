"""Writes the records of a running command, each before the change that it describes."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.journal.changes import (
    AFTER_FOLDER,
    BEFORE_FOLDER,
    ChangeMetadata,
    ChangeRecord,
    RecordedBinding,
    list_bindings,
)
from acme_manager.agent.setup.journal.store import Journal, copy_existing_files
from acme_manager.agent.setup.web_servers.apache_modules import list_enabled_apache_modules
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.config.writing import write_config_file_atomically


class CommandRecorder:
    """Records the changes of one command. Methods raise OSError."""

    def __init__(self, journal: Journal, metadata: ChangeMetadata) -> None:
        self._journal = journal
        folder = journal.create_folder()
        self._first = ChangeRecord(folder=folder, metadata=replace(metadata, command=folder.name))

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Save the agent's files before and after the block. A command that changes nothing leaves no record."""
        journal = self._journal
        folder = self._first.folder
        own_files = self._first.metadata.own
        earlier = journal.list_changes()
        modules = list_enabled_apache_modules()
        before = copy_existing_files(own_files, folder / BEFORE_FOLDER)
        journal.save_change(self._first)
        try:
            yield
        finally:
            self._save(replace(self._first.metadata, modules=sorted(list_enabled_apache_modules() - modules)))
            after = copy_existing_files(own_files, folder / AFTER_FOLDER)
            if after == before and not self._has_other_changes(earlier):
                journal.delete_changes([self._first])

    def record_bindings(self, bindings: Sequence[RecordedBinding]) -> None:
        """Store some bindings as they are about to be. The other certificates of a host request keep their records."""
        keys = {binding.request_key for binding in bindings}
        others = [binding for binding in self._first.metadata.bindings if binding.request_key not in keys]
        self._save(replace(self._first.metadata, bindings=[*others, *bindings]))

    def find_binding(self, request_key: str) -> RecordedBinding | None:
        """Return what the command has recorded about a certificate of its host request."""
        return next((binding for binding in self._first.metadata.bindings if binding.request_key == request_key), None)

    def record_stopped_renewals(self, files: Sequence[str]) -> None:
        """Store the renewals that the command is about to stop."""
        metadata = self._first.metadata
        renewal_files = list(dict.fromkeys([*metadata.renewal_files, *files]))
        stopped_files = [*metadata.stopped_renewal_files, *files]
        self._save(replace(metadata, renewal_files=renewal_files, stopped_renewal_files=stopped_files))

    @contextmanager
    def recording_files(self, paths: Sequence[Path]) -> Iterator[None]:
        """Save further files of the agent before and after the block, if the block changes them."""
        files = [str(path.absolute()) for path in paths]
        record = ChangeRecord(folder=self._journal.create_folder(), metadata=replace(self._template, own=files))
        before = copy_existing_files(files, record.folder / BEFORE_FOLDER)
        self._journal.save_change(record)
        try:
            yield
        finally:
            if copy_existing_files(files, record.folder / AFTER_FOLDER) == before:
                self._journal.delete_changes([record])

    @contextmanager
    def recording_site_edits(
        self,
        web_server: str,
        edits: Sequence[ConfigFileEdit],
        *,
        name: str = "",
        certificate_files: Sequence[str] = (),
        newly_covered_names: Sequence[str] = (),
        renewal_files: Sequence[str] = (),
    ) -> Iterator[None]:
        """Record the planned edits that the block makes, for the certificate `name`. A rollback deletes the record."""
        if not edits:
            yield
            return
        metadata = replace(
            self._template,
            name=name or self._template.name,
            web_server=web_server,
            edited=[str(edit.path) for edit in edits],
            uses=certificate_files,
            newly_covered_names=newly_covered_names,
            renewal_files=renewal_files,
        )
        record = ChangeRecord(folder=self._journal.create_folder(), metadata=metadata)
        _write_planned_copies(record.folder, edits)
        self._journal.save_change(record)
        digests = [_hash_file(edit.path) for edit in edits]  # other certificates may be part of the same edits
        modules = list_enabled_apache_modules()
        try:
            yield
        finally:
            metadata = replace(metadata, modules=sorted(list_enabled_apache_modules() - modules))
            self._journal.save_change(replace(record, metadata=metadata))
            if digests == [_hash_file(edit.path) for edit in edits]:
                self._journal.delete_changes([record])

    @property
    def _template(self) -> ChangeMetadata:
        """What all records of the command have in common."""
        return replace(
            self._first.metadata, own=(), permissions={}, bindings=(), renewal_files=(), stopped_renewal_files=()
        )

    def _save(self, metadata: ChangeMetadata) -> None:
        self._first = replace(self._first, metadata=metadata)
        self._journal.save_change(self._first)

    def _has_other_changes(self, earlier: Sequence[ChangeRecord]) -> bool:
        """Return True if an undo has more to revert than the agent's files: sites, routes, renewals or orders."""
        metadata = self._first.metadata
        has_further_records = len(self._journal.list_changes()) > len(earlier) + 1
        known_requests = {record.metadata.request_id for record in earlier}
        starts_request = bool(metadata.request_id) and metadata.request_id not in known_requests
        known_routes = {_identify_route(binding) for binding in list_bindings(earlier) if binding.needs_route}
        routes = {_identify_route(binding) for binding in metadata.bindings if binding.needs_route}
        return has_further_records or starts_request or bool(routes - known_routes or metadata.stopped_renewal_files)


def _identify_route(binding: RecordedBinding) -> tuple[str, tuple[str, ...], str]:
    return binding.identity, binding.names, binding.route_listener


def _write_planned_copies(folder: Path, edits: Sequence[ConfigFileEdit]) -> None:
    for edit in edits:
        for stage, text in ((BEFORE_FOLDER, edit.before), (AFTER_FOLDER, edit.after)):
            copy = folder / stage / edit.path.relative_to("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            write_config_file_atomically(copy, text.encode("utf-8", "surrogateescape"))


def _hash_file(path: Path) -> bytes | None:
    if not path.exists():
        return None
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
