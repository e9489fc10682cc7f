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
from acme_manager.agent.files.folders import locked, make_folder, write_whole
from acme_manager.agent.files.layout import RECORD
from acme_manager.agent.server.report import this_host
from acme_manager.agent.state.model import KnownCertificate, Notes, Record, read_record, write_record
from acme_manager.domain.certificate import Certificate

Change = Callable[[Notes], Notes]
_log = structlog.get_logger(__name__)
_ASIDE = ".unreadable"
_FAILED = "the agent's state file can't be written"


class StateFile:
    """The agent's persistent state. Without a `certificate_dir` nothing is stored, so nothing is ever deleted.

    Other agents may use the same folder. So each write rereads the file, and applies first the changes that could not
    be written earlier, then the new change.
    """

    def __init__(self, file: Path | None, mode: int | None = None, unwritten: list[Change] | None = None) -> None:
        self._file = file
        self._folder_mode = mode
        self.notes = Notes(host=this_host())
        self._unwritten = [] if unwritten is None else unwritten  # shared by all runs of this process
        self._writing = trio.Lock()

    @property
    def record(self) -> Record:
        """The current entries, by identity."""
        return self.notes.certificates

    async def reread(self) -> None:
        """Load the changes that other agents have written meanwhile. Raises OSError and ValueError."""
        async with self._writing:
            if self._file is not None:
                self.notes = await trio.to_thread.run_sync(self._read, self._file)

    async def note(self, identity: str, entry: KnownCertificate | None) -> None:
        """Store an entry, or delete it if it is None. Raises OSError."""
        await self.change(lambda state: state.with_entry(identity, entry))

    async def amend(self, identity: str, **changes: Any) -> None:
        """Change fields of an existing entry. Raises OSError."""
        await self.note(identity, attrs.evolve(self.record[identity], **changes))

    async def claim(self, identity: str, certificate: Certificate) -> None:
        """Record that a certificate was first requested on this host, so that it may be deleted. Raises OSError."""
        new_entry = KnownCertificate(issuer=certificate.issuer, domain=certificate.domain, name=certificate.name)
        await self.note(identity, attrs.evolve(self.record.get(identity, new_entry), ours=True))

    async def change(self, change: Change, problems: list[str] | None = None) -> None:
        """Apply a change to the stored state.

        A failed write raises OSError. If `problems` is given, the error is appended there instead, and the change takes
        effect in memory until a later write succeeds.
        """
        async with self._writing:
            changed = change(self.notes)
            if changed != self.notes and self._file is not None:
                try:
                    await trio.to_thread.run_sync(self._write, self._file, change, changed)
                    self._unwritten.clear()
                except OSError as error:
                    if problems is None:
                        raise
                    problems.append(f"{_FAILED}: {error}")
                    self._unwritten.append(change)
            self.notes = changed

    def _read(self, file: Path) -> Notes:
        state = read_record(file.read_text(), this_host())
        for change in self._unwritten:
            state = change(state)
        return state

    def _write(self, file: Path, change: Change, otherwise: Notes) -> None:
        """Apply a change to the file under its lock, or write `fallback_state` if the file is missing or invalid."""
        try:
            make_folder(file.parent, self._folder_mode)
            with locked(file.parent):
                try:
                    state = change(self._read(file))
                except (FileNotFoundError, ValueError):
                    state = otherwise
                write_whole(file, write_record(state))
        except OSError as error:  # the error of a full disk names no file
            raise OSError(error.errno, error.strerror, error.filename or str(file)) from error


@contextmanager
def reported(problems: list[str]) -> Iterator[None]:
    """Add a failed write of the state file to the run's `problems`, so that the run continues."""
    try:
        yield
    except OSError as error:
        problems.append(f"{_FAILED}: {error}")


async def open_state_file(common: CommonSection, unwritten: list[Change] | None = None) -> StateFile:
    """Read the state file. An unreadable file is moved aside, logged, and treated as empty. Raises OSError."""
    file = common.certificate_dir and common.certificate_dir / RECORD
    state_file = StateFile(file, common.certificate_dir_perm, unwritten)
    try:
        await state_file.reread()
    except FileNotFoundError:
        pass
    except (ValueError, PermissionError, IsADirectoryError) as error:  # root may have written the file
        assert file is not None
        moved_path = file.with_name(file.name + _ASIDE)
        await trio.to_thread.run_sync(partial(file.replace, moved_path))
        _log.warning(
            "the agent's state file is unreadable and was moved aside; certificates that it listed will not be deleted "
            "automatically. Delete any that you no longer need with `acme-manager-client delete`",
            moved_to=str(moved_path),
            err=str(error),
        )
    return state_file
