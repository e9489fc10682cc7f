"""Buffers audit entries on this node's disk, and delivers those of commands and followers to the leader."""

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

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent, flatten_exception_group
from acme_manager.domain.audit.entries import AuditRecord, audit_entry_to_json
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.refs import Ref
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.audit.stored_entries import decode_entry, read_entries

_log = structlog.get_logger(__name__)


class AuditJournal:
    """Buffers unstored entries on disk (`common.rootpath_certificate`), so that a killed node loses none.

    The shared map has the same entries, but is lost with the last node. The file has one entry per line, and is
    readable only by the server's user. Disk errors are only logged. Writes are not synced, so a power cut can still
    lose the entries of the last seconds.
    """

    def __init__(self, root: Path | None, node: str) -> None:
        self._path = None if root is None else root / ".acme-manager" / f"audit-{quote(node, safe='')}.jsonl"
        self._read_error = ""
        self.entry_count = 0

    def append_entry(self, entry: AuditRecord) -> None:
        """Append an entry."""
        if self._path is not None and self._try_append_to_file(self._path, [entry]):
            self.entry_count += 1

    def replace_entries(self, entries: Collection[AuditRecord]) -> None:
        """Replace the file's content with these entries."""
        if self._path is None or not (entries or self.entry_count):
            return
        temporary_path = self._path.with_suffix(".new")
        try:
            temporary_path.unlink(missing_ok=True)
            if not entries:
                self._path.unlink(missing_ok=True)
            elif self._try_append_to_file(temporary_path, entries):
                temporary_path.replace(self._path)
            else:
                return
            self.entry_count = len(entries)
        except OSError as error:
            _log.warning(
                "can't clean up the local buffer file of the audit log; the entries in storage are not affected. If "
                "this recurs, check the file's permissions and the free disk space",
                path=str(self._path),
                error=str(error),
            )

    def read_entries(self) -> Sequence[AuditRecord]:
        """Return the entries that an earlier process has left in the file."""
        if self._path is None:
            return ()
        entries = []
        try:
            for line in self._path.read_bytes().splitlines():
                try:
                    entries.append(decode_entry(line))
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
            self._read_error = str(error)
            self._log_read_error()
        self.entry_count = len(entries)
        return entries

    def _log_read_error(self) -> None:
        _log.error(
            "can't read the local buffer file of the audit log, so its entries may be lost; check the file's "
            "owner and permissions, then restart this node",
            path=str(self._path),
            error=self._read_error,
        )

    def _try_append_to_file(self, path: Path, entries: Iterable[AuditRecord]) -> bool:
        """Append entries to a file, all or none; return whether that worked."""
        if self._read_error:  # keep the unread entries for the next start, and keep the alert active until then
            self._log_read_error()
            return False
        lines = "".join(
            json.dumps(audit_entry_to_json(entry), separators=(",", ":")) + "\n" for entry in entries
        ).encode()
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


_BATCH_DELAY_SECONDS = 5.0
_RETRY_DELAY_SECONDS = 30.0
_MAX_BATCH_ENTRIES = 200
_MAX_PENDING_ENTRIES = 10_000
_STORAGE_TIMEOUT_SECONDS = 30.0
_SHUTDOWN_TIMEOUT_SECONDS = 3.0


class AuditInboxBatch(msgspec.Struct, frozen=True):
    """A batch of entries in the inbox, and its storage key. A `redelivered` batch may contain duplicates."""

    key: str
    entries: Sequence[AuditRecord]
    redelivered: bool


@attrs.frozen(eq=False, repr=False)
class AuditInbox:
    """A folder in storage where commands and followers put audit entries for the leader.

    `prefix` is the storage path of certificates. Methods raise the errors of Storage.
    """

    storage: Storage
    prefix: str

    async def submit_batch(self, entries: Sequence[AuditRecord], *, redelivered: bool = False) -> None:
        """Store entries for the leader. Set `redelivered` if the leader may have received them already."""
        key = keys.AUDIT_INBOX.build_path(self.prefix, f"{entries[0].at}-{secrets.token_hex(8)}")  # the oldest first
        record = {
            "owner": RECORD_OWNER,
            "again": redelivered,
            "entries": [audit_entry_to_json(entry) for entry in entries],
        }
        await self.storage.put(key, record, expected=0)

    async def read_oldest_batches(self, max_entries: int) -> Sequence[AuditInboxBatch]:
        """Return the oldest batches, until they contain at least `max_entries` entries."""
        batches: list[AuditInboxBatch] = []
        for key in sorted(await self.storage.list(keys.AUDIT_INBOX.build_path(self.prefix))):
            record = (await self.storage.get(key)).value or {}
            batches.append(AuditInboxBatch(key, read_entries(record), bool(record.get("again"))))
            max_entries -= len(batches[-1].entries)
            if max_entries <= 0:
                break
        return batches

    async def delete_batches(self, batches: Sequence[AuditInboxBatch]) -> None:
        """Delete batches that are in the log now."""
        for batch in batches:
            await self.storage.purge(batch.key)


def open_outbox_journal(root: Path | None, node: str) -> AuditJournal:
    """Return the disk buffer of a node's outbox. Commands may append to it while the server is stopped."""
    return AuditJournal(root, f"{node}-outbox")


class AuditOutbox:
    """Delivers a follower's audit entries, such as downloads of private keys, to the leader's inbox.

    Until then, the entries are also buffered on this node's disk.
    """

    def __init__(self, inbox: AuditInbox, journal: AuditJournal, failures: Counter) -> None:
        self.inbox = inbox
        self._journal = journal
        self._failures = failures
        self._pending: deque[AuditRecord] = deque()
        self._maybe_delivered_count = 0  # of the first pending entries
        self._wakeup = WakeupEvent()

    def __len__(self) -> int:
        return len(self._pending)

    def try_enqueue(self, entry: AuditRecord, *, may_be_logged: bool = False) -> bool:
        """Queue an entry for delivery, which the log may have already. Return False if the queue is full."""
        if len(self._pending) >= _MAX_PENDING_ENTRIES:
            return False
        self._pending.append(entry)
        if may_be_logged:
            self._maybe_delivered_count = len(self._pending)
        self._journal.append_entry(entry)
        self._wakeup.notify()
        return True

    async def deliver_forever(self) -> None:
        """Deliver the entries that an earlier process has left, and then all new entries. Never returns."""
        new = set(self._pending)
        recovered = [entry for entry in self._journal.read_entries() if entry not in new]
        self._pending.extendleft(reversed(recovered))
        self._maybe_delivered_count += len(recovered)
        try:
            while True:
                if not self._pending:
                    await self._wakeup.wait()
                delivered = await self._try_deliver_pending(_STORAGE_TIMEOUT_SECONDS)
                await trio.sleep(_BATCH_DELAY_SECONDS if delivered else _RETRY_DELAY_SECONDS)
        finally:
            with trio.CancelScope(shield=True):
                await self._try_deliver_pending(_SHUTDOWN_TIMEOUT_SECONDS)

    async def _try_deliver_pending(self, timeout: float) -> bool:
        """Deliver all pending entries, and return whether that succeeded."""
        try:
            with trio.fail_after(timeout):
                while batch := list(islice(self._pending, _MAX_BATCH_ENTRIES)):
                    redelivered = self._maybe_delivered_count > 0
                    self._maybe_delivered_count = max(self._maybe_delivered_count, len(batch))
                    await self.inbox.submit_batch(batch, redelivered=redelivered)
                    self._maybe_delivered_count -= len(batch)
                    for _ in batch:
                        self._pending.popleft()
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
            self._journal.replace_entries(self._pending)
        return True


_LOGIN_UID_PATH = Path("/proc/self/loginuid")  # the user who logged in, even after su or sudo
_UNSET_LOGIN_UID = 2**32 - 1
_ORIGINAL_USER_VARIABLES = ("SUDO_USER", "DOAS_USER")
_FAILED_STATUS = 500
_STORAGE_START_TIMEOUT_SECONDS = 20.0
_STORAGE_POLL_INTERVAL_SECONDS = 0.5


def describe_invoking_user(environ: Mapping[str, str], login_uid_path: Path = _LOGIN_UID_PATH) -> str:
    """Return the user who runs this program, preceded by the original user after su, sudo or doas."""
    uid = os.getresuid()[2]  # commands of root act as the server's user, and keep theirs as the saved one
    original_user = next((environ[name] for name in _ORIGINAL_USER_VARIABLES if environ.get(name)), "")
    with suppress(OSError, ValueError):
        login_uid = int(login_uid_path.read_text())
        if login_uid != _UNSET_LOGIN_UID:
            original_user = _username_for_uid(login_uid)
    return (
        _username_for_uid(uid)
        if original_user in {"", _username_for_uid(uid)}
        else f"{original_user} as {_username_for_uid(uid)}"
    )


def _username_for_uid(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:  # as in containers
        return f"user {uid}"


@attrs.frozen
class AuditedCommand:
    """Describes a server command, such as `backup`, for the audit log."""

    command: str
    action: str
    subject: Ref | None = None
    detail: str = ""

    def to_audit_record(self, error: BaseException | None = None) -> AuditRecord:
        """Return the entry for the audit log; `error` is why the command has failed.

        The entry has no typed fields, because a command does not know the data format of the cluster.
        """
        host = socket.gethostname()
        return AuditRecord(
            at=to_unix_milliseconds(SystemClock().now()),
            actor=f"{describe_invoking_user(os.environ)} on {host}, acme-manager-server {self.command}",
            action=self.action,
            object=self.subject.name if self.subject else "",
            detail=self.detail,
            status=_FAILED_STATUS if error else 0,
            error=str(error or ""),
            source=host,
        )


@asynccontextmanager
async def audit_command(vault: VaultConfig, command: AuditedCommand) -> AsyncIterator[None]:
    """Record the command in the block in the audit log, even if it fails. A failure to record is only logged."""
    try:
        yield
    except Exception as error:
        await submit_audit_entry_with_retry(vault, command.to_audit_record(flatten_exception_group(error)[0]))  # noqa: ASYNC120 the error matters more
        raise
    await submit_audit_entry_with_retry(vault, command.to_audit_record())


async def submit_audit_entry_with_retry(vault: VaultConfig, entry: AuditRecord) -> None:
    """Put an entry into the leader's inbox, with retries: storage that was just restored needs a moment to start."""
    last_error = ""
    with trio.move_on_after(_STORAGE_START_TIMEOUT_SECONDS):
        while True:
            try:
                async with open_vault(vault, CollectorRegistry()) as storage:
                    await AuditInbox(storage, vault.certificate_prefix).submit_batch(
                        [entry], redelivered=bool(last_error)
                    )
                    return
            except AcmeManagerError as error:
                last_error = str(error)
            await trio.sleep(_STORAGE_POLL_INTERVAL_SECONDS)
    _log.error(
        "can't record this command in the audit log: storage did not accept the entry. Check that storage is "
        "reachable and unsealed, and record the command manually if you need a complete audit trail",
        action=entry.action,
        error=last_error,
    )
