"""The record on disk, replaced as a whole with every change."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, reduce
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
_ASIDE, _FAILED = ".unreadable", "the agent's state file can't be written"


class StateFile:
    """What this agent remembers. Without a folder it remembers nothing, so it deletes nothing.

    Others may use the same folder. So each change, after those still unwritten, is made to what the file says by then.
    """

    def __init__(self, file: Path | None, mode: int | None = None, unwritten: list[Change] | None = None) -> None:
        self._file, self._folder_mode, self.notes = file, mode, Notes(host=this_host())
        self._unwritten = [] if unwritten is None else unwritten  # shared by all runs of this process
        self._writing = trio.Lock()

    @property
    def record(self) -> Record:
        """The current entries, by identity."""
        return self.notes.certificates

    async def reread(self) -> None:
        """Take over what others have written meanwhile. Raises OSError and ValueError."""
        async with self._writing:
            if self._file is not None:
                self.notes = await trio.to_thread.run_sync(self._read, self._file)

    async def note(self, identity: str, entry: KnownCertificate | None) -> None:
        """Store an entry, or delete it if it is None. Raises OSError."""
        await self.change(lambda notes: notes.with_entry(identity, entry))

    async def amend(self, identity: str, **changes: Any) -> None:
        """Change parts of an entry. Raises OSError."""
        await self.note(identity, attrs.evolve(self.record[identity], **changes))

    async def claim(self, identity: str, certificate: Certificate) -> None:
        """Record that a certificate was first requested on this host, so that it may be deleted. Raises OSError."""
        new = KnownCertificate(issuer=certificate.issuer, domain=certificate.domain, name=certificate.name)
        await self.note(identity, attrs.evolve(self.record.get(identity, new), ours=True))

    async def change(self, change: Change, problems: list[str] | None = None) -> None:
        """Change what is stored, as it is by now. Raises OSError, or adds it to `problems`: then the change counts."""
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
        return reduce(lambda notes, change: change(notes), self._unwritten, read_record(file.read_text(), this_host()))

    def _write(self, file: Path, change: Change, otherwise: Notes) -> None:
        """Change the record, or write `otherwise` if there is none that can be read."""
        try:
            make_folder(file.parent, self._folder_mode)
            with locked(file.parent):
                try:
                    notes = change(self._read(file))
                except (FileNotFoundError, ValueError):
                    notes = otherwise
                write_whole(file, write_record(notes))
        except OSError as error:  # on a full disk it names no file
            raise OSError(error.errno, error.strerror, error.filename or str(file)) from error


@contextmanager
def reported(problems: list[str]) -> Iterator[None]:
    """Make a record that can't be written a problem of the run, which goes on."""
    try:
        yield
    except OSError as error:
        problems.append(f"{_FAILED}: {error}")


async def open_state_file(common: CommonSection, unwritten: list[Change] | None = None) -> StateFile:
    """Read the record. An unreadable one is moved aside, logged, and treated as empty. Raises OSError."""
    file = common.certificate_dir and common.certificate_dir / RECORD
    state_file = StateFile(file, common.certificate_dir_perm, unwritten)
    try:
        await state_file.reread()
    except FileNotFoundError:
        pass
    except (ValueError, PermissionError, IsADirectoryError) as error:  # root may have written it
        assert file is not None
        aside = file.with_name(file.name + _ASIDE)
        await trio.to_thread.run_sync(partial(file.replace, aside))
        _log.warning(
            "the agent's state file is unreadable and was moved aside; certificates that it listed will not be deleted "
            "automatically. Delete any that you no longer need with `acme-manager-client delete`",
            moved_to=str(aside),
            err=str(error),
        )
    return state_file
