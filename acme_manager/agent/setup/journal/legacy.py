"""Completes the change records of earlier releases, and reads what 0.4.0 and 0.5.0 have stored beside them.

Those files are only read, so that a downgraded agent still finds them. A file is deleted when its release would
delete that file.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.agent.setup.journal.changes import (
    PUBLIC_RELAY,
    ChangeMetadata,
    ChangeRecord,
    CommandKind,
    RecordedBinding,
)
from acme_manager.agent.setup.journal.requests import HostRequest, InstallRequest, Request
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.migration import SelectedCertificate, SwitchOutcome, SwitchResult

_INSTALL_FILE = "unfinished.json"
_MIGRATIONS_FOLDER = "migrations"


class _Certificate(msgspec.Struct, frozen=True, kw_only=True):
    """One selected certificate of a migration."""

    selection: SelectedCertificate
    route_names: tuple[str, ...] = ()
    route_server: str = ""
    uses_port_80: bool = False
    identity: str = ""
    adds_entry: bool = False
    outcome: SwitchOutcome | None = None
    detail: str = ""

    def to_binding(self) -> RecordedBinding:
        """Return the binding. Whether a name without a route of its own needs the relay was not stored."""
        listener = PUBLIC_RELAY if self.uses_port_80 else self.route_server
        return RecordedBinding(
            names=self.selection.names,
            identity=self.identity,
            request_key=self.selection.key,
            adds_entry=self.adds_entry,
            needs_route=True if listener else None,
            route_listener=listener,
            routed_names=self.route_names if listener else (),
        )


class _Progress(msgspec.Struct, frozen=True):
    """The part of a migration's file that a `HostRequest` doesn't have."""

    certificates: dict[str, _Certificate] = {}
    is_finished: bool = False


@attrs.frozen
class LegacyRecords:
    """The files of earlier releases in the journal's folder. Methods raise Conflict for a damaged migration."""

    folder: Path

    def list_requests(self) -> Sequence[Request]:
        """Return the unfinished install command and the migrations, the most recently continued first."""
        files = [*self.folder.glob(_INSTALL_FILE), *self.folder.glob(f"{_MIGRATIONS_FOLDER}/*.json")]
        requests = list[Request]()
        for file in sorted(files, key=os.path.getmtime, reverse=True):
            if file.name != _INSTALL_FILE:
                requests.append(self._read_migration(file)[0])
                continue
            with suppress(msgspec.DecodeError):
                requests.append(msgspec.json.decode(file.read_bytes(), type=InstallRequest))
        return requests

    def complete_changes(self, records: Sequence[ChangeRecord]) -> Iterator[ChangeRecord]:
        """Yield the records with the fields that their release did not store. `records` has the newest first."""
        oldest_by_migration = {record.metadata.request_id: record for record in records if not record.metadata.version}
        for record in records:
            metadata = record.metadata
            if metadata.kind is None:
                metadata = replace(metadata, kind=_derive_command_kind(metadata))
            if not metadata.version:  # those releases stopped each renewal that they could
                metadata = replace(metadata, stopped_renewal_files=metadata.renewal_files)
            if metadata.request_id and oldest_by_migration.get(metadata.request_id) is record:
                metadata = replace(metadata, bindings=self._read_bindings(metadata.request_id))
            yield replace(record, metadata=metadata)

    def delete_install_request(self) -> None:
        """Delete the file of the unfinished install command, if there is one."""
        (self.folder / _INSTALL_FILE).unlink(missing_ok=True)

    def delete_migration(self, migration_id: str) -> None:
        """Delete the file of a migration, if there is one."""
        self._get_migration_file(migration_id).unlink(missing_ok=True)
        with suppress(OSError):  # other migrations remain
            (self.folder / _MIGRATIONS_FOLDER).rmdir()

    def _get_migration_file(self, migration_id: str) -> Path:
        return self.folder / _MIGRATIONS_FOLDER / f"{migration_id}.json"

    def _read_bindings(self, migration_id: str) -> Sequence[RecordedBinding]:
        file = self._get_migration_file(migration_id)
        if not file.exists():
            return ()
        _, progress = self._read_migration(file)
        return [certificate.to_binding() for certificate in progress.certificates.values()]

    def _read_migration(self, file: Path) -> tuple[HostRequest, _Progress]:
        content = file.read_bytes()
        try:
            request = msgspec.json.decode(content, type=HostRequest)
            progress = msgspec.json.decode(content, type=_Progress)
        except msgspec.DecodeError as error:
            raise Conflict(f"{file} is damaged ({error}): restore or delete the file") from None
        for key, certificate in progress.certificates.items():
            request.selections[key] = replace(certificate.selection, route_names=certificate.route_names)
            if certificate.outcome:
                request.results[key] = SwitchResult(key=key, outcome=certificate.outcome, detail=certificate.detail)
        if request.is_finished and not progress.is_finished:  # the run has ended before its report to the server
            request.results.clear()
        return request, progress


def _derive_command_kind(metadata: ChangeMetadata) -> CommandKind:
    """Return the kind of a change from release 0.6.0 or earlier, in which only an enrollment had no description."""
    if metadata.group:
        return CommandKind.SYNC
    if not metadata.description:
        return CommandKind.MIGRATION if metadata.request_id else CommandKind.INSTALL
    if metadata.description.startswith("the removal of "):
        return CommandKind.SERVICE_REMOVAL
    if metadata.description.startswith("the stop of "):
        return CommandKind.OLD_CLIENT_STOP
    return CommandKind.SERVICE_UPDATE
