"""Reads, writes and locks the journal.

Each record is a numbered folder, which has either a change with the copies of its files, or a request. Only root can
read the journal, because the records contain tokens.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.agent.file_upgrade import journal as upgrade
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import AFTER_FOLDER, JOURNAL_VERSION, ChangeMetadata, ChangeRecord
from acme_manager.agent.setup.journal.pending import PendingChange
from acme_manager.agent.setup.journal.requests import HostRequest, InstallRequest, Request
from acme_manager.common.errors import Conflict
from acme_manager.common.util.files import write_text_atomically

_CHANGE_FILE = "set-up.json"
_REQUEST_FILE = "request.json"
_UNDONE_NAMES_FILE = "undone-names.json"
_INSTALL_KEY = "install"
_LOCK_POLL_INTERVAL_SECONDS = 0.2


class _StoredRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The file of a request, with one of the three kinds."""

    version: int
    install: InstallRequest | None = None
    host_request: HostRequest | None = msgspec.field(default=None, name="migration")
    pending: PendingChange | None = None

    @property
    def key(self) -> str:
        """What identifies the request. The journal has only one install command."""
        if self.host_request:
            return self.host_request.id
        return self.pending.id if self.pending else _INSTALL_KEY


_Stored = TypeVar("_Stored", ChangeMetadata, _StoredRequest)


@attrs.frozen
class Journal:
    """The journal of one host. Methods raise OSError, and Conflict for a record that can't be read."""

    places: AgentInstallation

    @property
    def folder(self) -> Path:
        """The folder with all records."""
        return self.places.journal

    @contextmanager
    def lock(self, timeout_seconds: float = 0) -> Iterator[None]:
        """Keep all other commands out during the block, and complete the records of a killed command.

        Raises Conflict if another command still holds the lock after `timeout_seconds`.
        """
        new_parents = [parent for parent in self.folder.parents if not parent.exists()]
        descriptor = self._wait_for_lock(timeout_seconds)
        try:
            self._repair()
            try:
                yield
            finally:
                self.places.last_written_config.unlink(missing_ok=True)
        finally:
            with suppress(OSError):  # only a command that has changed nothing leaves these folders empty
                for folder in (self.folder, *new_parents):
                    folder.rmdir()
            os.close(descriptor)

    def require_lock(self) -> None:
        """Raise RuntimeError if no command holds the lock."""
        with suppress(Conflict):
            os.close(self._lock_folder())
            raise RuntimeError("a command changes the host without the journal's lock")

    def list_changes(self) -> Sequence[ChangeRecord]:
        """Return the changes that can be undone, the most recent first."""
        documents = {file: _read_document(file) for file in self._list_files(_CHANGE_FILE)}
        upgrade.upgrade_changes(self.folder, documents)
        return [
            ChangeRecord(folder=file.parent, metadata=_convert(file, document, ChangeMetadata))
            for file, document in documents.items()
        ]

    def create_folder(self) -> Path:
        """Create the folder of the next record. The record exists once the folder has a change or a request."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder = self.folder / str(max(map(int, self._list_record_names()), default=0) + 1)
        folder.mkdir()
        return folder

    def save_change(self, record: ChangeRecord) -> None:
        """Store the description of a change."""
        _encode(record.folder / _CHANGE_FILE, replace(record.metadata, version=JOURNAL_VERSION))

    def delete_changes(self, records: Iterable[ChangeRecord]) -> None:
        """Delete records with their copies."""
        for record in records:
            (record.folder / _CHANGE_FILE).unlink()  # first, so that a kill leaves no record without its copies
            shutil.rmtree(record.folder)

    def find_open_request(self) -> Request | None:
        """Return the most recent install command or migration that is unfinished."""
        for request in self._list_requests():
            if isinstance(request, InstallRequest) or not (request.is_finished or request.is_sync):
                return request
        return None

    def find_install_request(self) -> InstallRequest | None:
        """Return the most recent install command, if that command is unfinished."""
        return next((request for request in self._list_requests() if isinstance(request, InstallRequest)), None)

    def index_host_requests(self) -> Mapping[str, HostRequest]:
        """Return the requests of this host's migrations and syncs by ID."""
        return {request.id: request for request in self._list_requests() if isinstance(request, HostRequest)}

    def save_install_request(self, request: InstallRequest) -> None:
        """Store an install command as the most recent request, in place of any other install command."""
        public = replace(request, enrollment=replace(request.enrollment, token="", readable_certificates=None))
        self._replace_request(_INSTALL_KEY, _StoredRequest(version=JOURNAL_VERSION, install=public))

    def delete_install_request(self) -> None:
        """Forget the unfinished install command, if there is one."""
        self._replace_request(_INSTALL_KEY, None)

    def save_host_request(self, request: HostRequest) -> None:
        """Store a host request as the most recent request."""
        self._replace_request(request.id, _StoredRequest(version=JOURNAL_VERSION, host_request=request))

    def delete_host_request(self, request_id: str) -> None:
        """Forget a host request."""
        self._replace_request(request_id, None)

    def list_pending_changes(self) -> Sequence[PendingChange]:
        """Return the removals and undos that the server has not confirmed, the oldest first."""
        return list(filter(None, (stored.pending for _, stored in reversed(self._list_stored_requests()))))

    def save_pending_change(self, change: PendingChange) -> None:
        """Store a pending change, which keeps its place among the others. Delete a change that is empty."""
        if change.is_empty:
            self._replace_request(change.id, None)
            return
        file = next((file for file, stored in self._list_stored_requests() if stored.key == change.id), None)
        stored = _StoredRequest(version=JOURNAL_VERSION, pending=change)
        _encode(file or self.create_folder() / _REQUEST_FILE, stored)

    def read_undone_names(self) -> frozenset[str]:
        """Return the names that stay without a managed certificate after an undo, whose own records are gone."""
        file = self.folder / _UNDONE_NAMES_FILE
        if not file.exists():
            return frozenset()
        with _explain_damage(file):
            return msgspec.json.decode(file.read_bytes(), type=frozenset[str])

    def save_undone_names(self, names: Collection[str]) -> None:
        """Replace the undone names."""
        file = self.folder / _UNDONE_NAMES_FILE
        if names:
            write_text_atomically(file, msgspec.json.encode(sorted(names)).decode())
        else:
            file.unlink(missing_ok=True)

    def _list_record_names(self) -> Sequence[str]:
        """Return the folder names of all records, the most recent first. Paths would cost more than the listing."""
        try:
            names = os.listdir(self.folder)  # noqa: PTH208
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            return []
        return sorted(filter(str.isdecimal, names), key=int, reverse=True)

    def _list_files(self, name: str) -> Sequence[Path]:
        folder = self.folder
        files = (f"{folder}/{record_name}/{name}" for record_name in self._list_record_names())
        return [Path(file) for file in files if _exists(file)]

    def _list_stored_requests(self) -> Sequence[tuple[Path, _StoredRequest]]:
        """Return each request with its file, the most recent first."""
        documents = {file: _read_document(file) for file in self._list_files(_REQUEST_FILE)}
        for document in documents.values():
            upgrade.upgrade_request(document)
        documents |= upgrade.read_request_files(self.folder)
        return [(file, _convert(file, document, _StoredRequest)) for file, document in documents.items()]

    def _list_requests(self) -> Iterable[Request]:
        """Return the newest version of each install command and host request, the most recently continued first."""
        requests = [stored.install or stored.host_request for _, stored in self._list_stored_requests()]
        newest: dict[str, Request] = {}
        for request in filter(None, requests):
            newest.setdefault(request.id if isinstance(request, HostRequest) else _INSTALL_KEY, request)
        return newest.values()

    def _replace_request(self, key: str, new: _StoredRequest | None) -> None:
        outdated = [file for file, stored in self._list_stored_requests() if stored.key == key]
        if new:
            _encode(self.create_folder() / _REQUEST_FILE, new)
        for file in reversed(outdated):
            if file.name == _REQUEST_FILE:
                shutil.rmtree(file.parent)
            else:
                upgrade.delete_request_file(file)

    def _wait_for_lock(self, timeout_seconds: float) -> int:
        deadline = time.monotonic() + timeout_seconds
        while time.monotonic() < deadline:
            with suppress(Conflict):
                return self._lock_folder()
            time.sleep(_LOCK_POLL_INTERVAL_SECONDS)
        return self._lock_folder()

    def _lock_folder(self) -> int:
        """Return the locked folder's descriptor. The previous holder of the lock may delete an empty folder."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self.folder, os.O_RDONLY)
        try:
            os.fchmod(descriptor, 0o700)  # the install script creates the folder too
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_current = os.path.samestat(os.fstat(descriptor), self.folder.stat())
        except (BlockingIOError, FileNotFoundError):
            is_current = False
        if not is_current:
            os.close(descriptor)
            raise Conflict("another command is changing this host's setup: wait for that command, or stop it")
        return descriptor

    def _repair(self) -> None:
        """Delete the folders that a kill has left without a record, and add the missing copies of the agent's files."""
        for record_name in self._list_record_names():
            folder = f"{self.folder}/{record_name}"
            if not any(_exists(f"{folder}/{name}") for name in (_CHANGE_FILE, _REQUEST_FILE)):
                shutil.rmtree(folder)
        last_written = self.places.last_written_config
        for record in self.list_changes():
            if record.is_complete or record.metadata.edited:
                continue
            config = self.places.config.absolute()
            sources = {config: last_written if last_written.exists() else record.get_copy_from_before(config)}
            # Earlier releases kept no copy of what they wrote.
            copy_existing_files(
                record.metadata.own, record.folder / AFTER_FOLDER, sources if record.metadata.version else {}
            )
        last_written.unlink(missing_ok=True)


def copy_existing_files(
    paths: Sequence[str], folder: Path, substitutes: Mapping[Path, Path] | None = None
) -> Mapping[Path, bytes]:
    """Create a folder with copies of the files that exist, in one step, and return their contents. Raises OSError.

    A file in `substitutes` is copied from that other file.
    """
    sources = {path: (substitutes or {}).get(path, path) for path in map(Path, paths)}
    contents = {path: source.read_bytes() for path, source in sources.items() if source.exists()}
    incomplete = folder.with_suffix(".incomplete")
    shutil.rmtree(incomplete, ignore_errors=True)
    incomplete.mkdir()
    for path in contents:
        copy = incomplete / path.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(sources[path], copy)  # with its mode
    incomplete.rename(folder)
    return contents


def _exists(file: str) -> bool:
    """Return True if a file exists. Unlike `os.path.exists`, raises OSError if that is unknown."""
    try:
        os.stat(file)  # noqa: PTH116 creating a Path takes longer than the system call
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _encode(file: Path, stored: ChangeMetadata | _StoredRequest) -> None:
    write_text_atomically(file, msgspec.json.encode(stored).decode())


def _read_document(file: Path) -> upgrade.Document:
    with _explain_damage(file):
        document = msgspec.json.decode(file.read_bytes(), type=upgrade.Document)
        version = msgspec.convert(document.get("version", 0), int)
    if version > JOURNAL_VERSION:
        raise Conflict(f"a newer release of the agent has written {file}: upgrade the agent")
    return document


def _convert(file: Path, document: upgrade.Document, stored_type: type[_Stored]) -> _Stored:
    with _explain_damage(file):
        return msgspec.convert(document, stored_type, str_keys=True)


@contextmanager
def _explain_damage(file: Path) -> Iterator[None]:
    try:
        yield
    except msgspec.DecodeError as error:
        advice = "delete it" if file.name == _UNDONE_NAMES_FILE else "delete its folder"
        raise Conflict(f"{file} is damaged ({error}): restore the file, or {advice}") from None
