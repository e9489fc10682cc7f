"""Entries on their way to the audit log: on this node's disk, and from those who can't write it.

These are commands, and nodes that don't lead. The leader adds their entries.
"""

from __future__ import annotations

import errno
import json
import os
import pwd
import secrets
import socket
from collections import deque
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import islice
from pathlib import Path
from urllib.parse import quote

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter

from acme_manager.config.model import VaultConfig
from acme_manager.domain.audit import AuditRecord, entries_of, entry_from_json, entry_to_json
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.times import milliseconds
from acme_manager.errors import AcmeManagerError, Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys
from acme_manager.storage.vault import open_vault
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import Bell, leaves

_log = structlog.get_logger(__name__)


class AuditJournal:
    """What is not in storage yet, on disk (`common.rootpath_certificate`), so that a killed node loses nothing.

    The shared map has the same entries, but it is gone with the last node. The file is readable only by the server's
    user, with one entry a line. Disk errors are only logged. Nothing waits for the disk itself: a power cut can still
    lose the entries of the last seconds.
    """

    def __init__(self, root: Path | None, node: str) -> None:
        self._path = None if root is None else root / ".acme-manager" / f"audit-{quote(node, safe='')}.jsonl"
        self.holds = 0  # entries

    def add(self, entry: AuditRecord) -> None:
        """Append an entry."""
        if self._path is not None and self._written(self._path, [entry]):
            self.holds += 1

    def keep(self, entries: Collection[AuditRecord]) -> None:
        """Drop everything but these entries."""
        if self._path is None or not (entries or self.holds):
            return
        beside = self._path.with_suffix(".new")
        try:
            beside.unlink(missing_ok=True)
            if not entries:
                self._path.unlink(missing_ok=True)
            elif self._written(beside, entries):
                beside.replace(self._path)
            else:
                return
            self.holds = len(entries)
        except OSError as error:
            _log.warning(
                "can't clean up the local buffer file of the audit log; the entries in storage are not affected. If "
                "this recurs, check the file's permissions and the free disk space",
                path=str(self._path),
                error=str(error),
            )

    def read(self) -> Sequence[AuditRecord]:
        """Return what an earlier process has left."""
        if self._path is None:
            return ()
        found = []
        try:
            for line in self._path.read_bytes().splitlines():
                try:
                    found.append(entry_from_json(json.loads(line)))
                except (ValueError, TypeError) as error:  # the last line may have been cut off
                    _log.warning(
                        "an entry in the local buffer file of the audit log can't be read and was skipped; a crash "
                        "may have truncated it. No action is needed unless this recurs",
                        path=str(self._path),
                        error=str(error),
                    )
        except FileNotFoundError:
            pass
        except OSError as error:
            _log.error(
                "can't read the local buffer file of the audit log, so its entries may be lost; check the file's "
                "owner and permissions",
                path=str(self._path),
                error=str(error),
            )
        self.holds = len(found)
        return found

    def _written(self, path: Path, entries: Iterable[AuditRecord]) -> bool:
        """Append entries to a file, all or none; return whether that worked."""
        lines = "".join(json.dumps(entry_to_json(entry), separators=(",", ":")) + "\n" for entry in entries).encode()
        try:
            path.parent.mkdir(mode=0o750, parents=True, exist_ok=True)
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "wb", buffering=0) as file:
                size = os.fstat(file.fileno()).st_size
                if file.write(lines) < len(lines):
                    file.truncate(size)  # or the next entry would continue this line
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            _log.warning(
                "audit log entries not written to disk, so a crash could lose them; check free space and permissions",
                path=str(path),
                error=str(error),
            )
            return False
        return True


_TOGETHER = 5.0  # seconds for which entries are collected
_PAUSE = 30.0  # seconds after storage did not take them
_MOST = 200  # entries in a delivery
_MOST_WAITING = 10_000
_PATIENCE, _LAST_CHANCE = 30.0, 3.0  # seconds for storage to answer: usually, and when the node stops


class LeftEntries(msgspec.Struct, frozen=True):
    """Entries that were left together, and where. `again`: they may have been left before."""

    key: str
    entries: Sequence[AuditRecord]
    again: bool


@attrs.frozen(eq=False, repr=False)
class AuditInbox:
    """Entries that commands and nodes that don't lead leave in storage, where the leader finds them.

    `prefix` is that of certificates. All methods raise what storage does, unless they say otherwise.
    """

    storage: Storage
    prefix: str

    async def leave(self, entries: Sequence[AuditRecord], *, again: bool = False) -> None:
        """Leave entries for the leader; `again` if it may have got them already."""
        key = keys.AUDIT_INBOX.at(self.prefix, f"{entries[0].at}-{secrets.token_hex(8)}")  # the oldest first
        record = {"owner": RECORD_OWNER, "again": again, "entries": [entry_to_json(entry) for entry in entries]}
        await self.storage.put(key, record, expected=0)

    async def find(self, most: int) -> Sequence[LeftEntries]:
        """Return the oldest deliveries, until they have `most` entries or more in all. Never raises."""
        found: list[LeftEntries] = []
        try:
            for key in sorted(await self.storage.list(keys.AUDIT_INBOX.at(self.prefix))):
                record = (await self.storage.get(key)).value or {}
                found.append(LeftEntries(key, entries_of(record), bool(record.get("again"))))
                most -= len(found[-1].entries)
                if most <= 0:
                    break
        except Unavailable as error:  # they are safe where they are
            _log.debug("can't read audit log entries from other nodes and commands, will retry", error=str(error))
        return found

    async def remove(self, deliveries: Sequence[LeftEntries]) -> None:
        """Remove what is in the log now."""
        for one in deliveries:
            await self.storage.purge(one.key)


def outbox_journal(root: Path | None, node: str) -> AuditJournal:
    """Return what a node has on disk to deliver. Others may add to it while its server is stopped."""
    return AuditJournal(root, f"{node}-outbox")


class AuditOutbox:
    """Delivers what a node has done without leading, such as handing out a private key, to the leader's inbox.

    Until then, it is also on this node's disk.
    """

    def __init__(self, inbox: AuditInbox, journal: AuditJournal, failures: Counter) -> None:
        self.inbox, self._journal, self._failures = inbox, journal, failures
        self._waiting: deque[AuditRecord] = deque()
        self._again = 0  # how many of them may have been delivered already
        self._bell = Bell()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, entry: AuditRecord) -> bool:
        """Deliver an entry soon. Returns False if there is no room for it."""
        if len(self._waiting) >= _MOST_WAITING:
            return False
        self._waiting.append(entry)
        self._journal.add(entry)
        self._bell.ring()
        return True

    async def run(self) -> None:
        """Deliver what an earlier process has left, and then all that comes. Never returns."""
        new = set(self._waiting)
        left = [entry for entry in self._journal.read() if entry not in new]
        self._waiting.extendleft(reversed(left))
        self._again = len(left)
        try:
            while True:
                if not self._waiting:
                    await self._bell.wait()
                await trio.sleep(_TOGETHER if await self._deliver(_PATIENCE) else _PAUSE)
        finally:
            with trio.CancelScope(shield=True):
                await self._deliver(_LAST_CHANCE)

    async def _deliver(self, patience: float) -> bool:
        """Deliver everything; return whether that worked."""
        try:
            with trio.fail_after(patience):
                while batch := list(islice(self._waiting, _MOST)):
                    again, self._again = self._again > 0, max(self._again, len(batch))
                    await self.inbox.leave(batch, again=again)
                    self._again -= len(batch)
                    for _ in batch:
                        self._waiting.popleft()
        except (AcmeManagerError, trio.TooSlowError) as error:
            self._failures.inc()
            _log.warning(
                "audit log entries not saved to storage, where the leader collects them; saving will be retried. "
                "Check that storage is reachable and unsealed",
                error=error,
                waiting=len(self),
            )
            return False
        finally:
            self._journal.keep(self._waiting)
        return True


_LOGIN = Path("/proc/self/loginuid")  # who has logged in, whoever they have become since
_NOBODY = 2**32 - 1
_BEFORE = ("SUDO_USER", "DOAS_USER")
_FAILED = 500
_STORAGE_STARTS, _GLANCE = 20.0, 0.5  # seconds


def user(environ: Mapping[str, str], login: Path = _LOGIN) -> str:
    """Return who runs this program, and who they were before they became that user."""
    uid = os.getresuid()[2]  # commands of root act as the server's user, and keep theirs as the saved one
    before = next((environ[name] for name in _BEFORE if environ.get(name)), "")
    with suppress(OSError, ValueError):
        if (logged_in := int(login.read_text())) != _NOBODY:
            before = _name(logged_in)
    return _name(uid) if before in {"", _name(uid)} else f"{before} as {_name(uid)}"


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # as in containers
        return f"user {uid}"


@attrs.frozen
class HostCommand:
    """A command, like `backup`, and what it does."""

    command: str
    action: str
    object: str = ""
    detail: str = ""

    def entry(self, error: BaseException | None = None) -> AuditRecord:
        """Return the entry for the audit log; `error` is why the command has failed."""
        host = socket.gethostname()
        return AuditRecord(
            at=milliseconds(SystemClock().now()),
            actor=f"{user(os.environ)} on {host}, acme-manager-server {self.command}",
            action=self.action,
            object=self.object,
            detail=self.detail,
            status=_FAILED if error else 0,
            error=str(error or ""),
            source=host,
        )


@asynccontextmanager
async def noted(vault: VaultConfig, command: HostCommand) -> AsyncIterator[None]:
    """Have the audit log say what the block does, also if it fails. If that can't be noted, only a line says so."""
    try:
        yield
    except Exception as error:
        await leave(vault, command.entry(leaves(error)[0]))  # noqa: ASYNC120 the error matters more
        raise
    await leave(vault, command.entry())


async def leave(vault: VaultConfig, entry: AuditRecord) -> None:
    """Leave an entry for the leader, as soon as storage takes it: one that was just restored needs a moment."""
    trouble = ""
    with trio.move_on_after(_STORAGE_STARTS):
        while True:
            try:
                async with open_vault(vault, CollectorRegistry()) as storage:
                    await AuditInbox(storage, vault.certificate_prefix).leave([entry], again=bool(trouble))
                    return
            except AcmeManagerError as error:
                trouble = str(error)
            await trio.sleep(_GLANCE)
    _log.error(
        "can't record this command in the audit log: storage did not accept the entry. Check that storage is "
        "reachable and unsealed, and record the command manually if you need a complete audit trail",
        action=entry.action,
        error=trouble,
    )
