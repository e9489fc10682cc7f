"""Reads and writes the agent's state file, which is replaced as a whole with every change."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import structlog
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.folders import create_folder_with_parents, lock_folder, write_text_durably
from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.state.model import (
    AgentState,
    CertificateStateEntry,
    EntriesByIdentity,
    parse_state_file,
    serialize_state_file,
)
from acme_manager.domain.certificates.certificate import Certificate

StateChange = Callable[[AgentState], AgentState]
_log = structlog.get_logger(__name__)
_UNREADABLE_SUFFIX = ".unreadable"
_WRITE_FAILED_MESSAGE = "the agent's state file can't be written"
_ENTRIES_PER_DEFERRED_CHANGE = 25  # so that all writes together grow linearly with the entries


class AgentStateFile:
    """The agent's persistent state. Without a `certificate_dir` nothing is stored, so nothing is ever deleted.

    Other agents may use the same folder. So each write rereads the file, and applies first the changes that could not
    be written earlier, then the new change.
    """

    def __init__(
        self, file: Path | None, folder_mode: int | None = None, unwritten_changes: list[StateChange] | None = None
    ) -> None:
        self._file = file
        self._folder_mode = folder_mode
        self.state = AgentState(host=get_reported_host_name())
        # The list is shared by all runs of this process.
        self._unwritten_changes = [] if unwritten_changes is None else unwritten_changes
        self._has_deferred_changes = False
        self._lock = trio.Lock()
        self._last_written_text: str | None = None
        self._last_written_state = self.state  # saves parsing while no other agent has changed the file

    @property
    def entries(self) -> EntriesByIdentity:
        """The current entries, by identity."""
        return self.state.certificates

    async def reload_from_disk(self) -> None:
        """Load the changes that other agents have written meanwhile. Raises OSError and ValueError."""
        async with self._lock:
            if self._file is not None:
                self.state = await trio.to_thread.run_sync(self._read_with_unwritten_changes, self._file)

    async def set_entry(self, identity: str, entry: CertificateStateEntry | None) -> None:
        """Store an entry, or delete it if it is None. Raises OSError."""
        await self.apply_change(lambda state: state.with_entry(identity, entry))

    async def update_entry(self, identity: str, **changes: Any) -> None:
        """Change fields of an existing entry. Raises OSError."""
        await self.set_entry(identity, attrs.evolve(self.entries[identity], **changes))

    async def mark_as_created_here(self, identity: str, certificate: Certificate) -> None:
        """Record that a certificate was first requested on this host, so that it may be deleted. Raises OSError."""
        new_entry = CertificateStateEntry(issuer=certificate.issuer, domain=certificate.domain, name=certificate.name)
        await self.set_entry(identity, attrs.evolve(self.entries.get(identity, new_entry), was_created_here=True))

    async def apply_change(self, change: StateChange, problems: list[str] | None = None) -> None:
        """Apply a change to the stored state.

        A failed write raises OSError. If `problems` is given, the error is appended there instead, and the change takes
        effect in memory until a later write succeeds.
        """
        async with self._lock:
            changed = change(self.state)
            if changed != self.state and self._file is not None:
                try:
                    await trio.to_thread.run_sync(self._write_change, self._file, change, changed)
                    self._unwritten_changes.clear()
                except OSError as error:
                    if problems is None:
                        raise
                    problems.append(f"{_WRITE_FAILED_MESSAGE}: {error}")
                    self._unwritten_changes.append(change)
            self.state = changed

    async def apply_recoverable_change(self, change: StateChange) -> None:
        """Apply a change that the next run would repeat after a crash. Raises OSError.

        A large file gets several such changes with one write, so call `write_deferred_changes` after the last change.
        """
        async with self._lock:
            if self._file and len(self._unwritten_changes) < len(self.entries) // _ENTRIES_PER_DEFERRED_CHANGE:
                self.state = change(self.state)
                self._unwritten_changes.append(change)
                self._has_deferred_changes = True
                return
        await self.apply_change(change)

    async def write_deferred_changes(self) -> None:
        """Write what `apply_recoverable_change` has only applied in memory. Raises OSError."""
        async with self._lock:
            if self._file and self._has_deferred_changes and self._unwritten_changes:
                await trio.to_thread.run_sync(self._write_change, self._file, lambda state: state, self.state)
                self._unwritten_changes.clear()

    def _read_with_unwritten_changes(self, file: Path) -> AgentState:
        text = file.read_text()
        host = get_reported_host_name()
        state = self._last_written_state
        if text != self._last_written_text or host != state.host:
            state = parse_state_file(text, host)
        for change in self._unwritten_changes:
            state = change(state)
        return state

    def _write_change(self, file: Path, change: StateChange, fallback_state: AgentState) -> None:
        """Apply a change to the file under its lock, or write `fallback_state` if the file is missing or invalid."""
        try:
            create_folder_with_parents(file.parent, self._folder_mode)
            with lock_folder(file.parent):
                try:
                    state = change(self._read_with_unwritten_changes(file))
                except (FileNotFoundError, ValueError):
                    state = fallback_state
                text = serialize_state_file(state)
                write_text_durably(file, text)
                self._last_written_text = text
                self._last_written_state = state
        except OSError as error:  # the error of a full disk names no file
            raise OSError(error.errno, error.strerror, error.filename or str(file)) from error


@contextmanager
def collecting_state_write_errors(problems: list[str]) -> Iterator[None]:
    """Add a failed write of the state file to the run's `problems`, so that the run continues."""
    try:
        yield
    except OSError as error:
        problems.append(f"{_WRITE_FAILED_MESSAGE}: {error}")


async def open_state_file(
    common: CommonSection, unwritten_changes: list[StateChange] | None = None, *, read_only: bool = False
) -> AgentStateFile:
    """Read the state file. Raises OSError.

    An unreadable file is logged and treated as empty. Unless `read_only` is set, the file is also moved aside.
    """
    file = common.certificate_dir / STATE_FILE_NAME if common.certificate_dir else None
    state_file = AgentStateFile(file, common.certificate_dir_perm, unwritten_changes)
    try:
        await state_file.reload_from_disk()
    except FileNotFoundError:
        pass
    except (ValueError, PermissionError, IsADirectoryError) as error:  # root may have written the file
        assert file is not None
        if read_only:
            _log.warning(
                "the agent's state file is unreadable, so this output may be incomplete. Run the command as the "
                "agent's user; if the file is damaged, the next run moves it aside",
                path=str(file),
                err=str(error),
            )
            return state_file
        moved_path = file.with_name(file.name + _UNREADABLE_SUFFIX)
        await trio.to_thread.run_sync(partial(file.replace, moved_path))
        _log.warning(
            "the agent's state file is unreadable and was moved aside; certificates that it listed will not be deleted "
            "automatically. Delete any that you no longer need with `acme-manager-client delete`",
            moved_to=str(moved_path),
            err=str(error),
        )
    return state_file
