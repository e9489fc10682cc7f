"""The dirty log: a write-ahead list of the certificates that changed since the last index snapshot."""

from __future__ import annotations

import re
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, suppress

import structlog
import trio

from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.errors import AcmeManagerError, StaleVersion, StorageDenied
from acme_manager.ports.storage import Storage
from acme_manager.storage import keys
from acme_manager.util.concurrency import Bell, together

_log = structlog.get_logger(__name__)

_NOTED = 300  # a record is rewritten for each added path
_GATHER = 0.1  # orders that start within this time share a write; no CA is faster
_AT_ONCE = 4


def new_name(term: int) -> str:
    """Return a unique record name that starts with the leadership term."""
    return f"{term}-{secrets.token_hex(8)}"


def removable(records: Iterable[str], term: int) -> list[str]:
    """Return the record paths that belong to `term` or an earlier term, or that name no term."""
    terms = {record: re.search(r"/(\d+)-[0-9a-f]{16}(/\d+)?$", record) for record in records}
    return [record for record, match in terms.items() if match is None or int(match[1]) <= term]


class ChangeNotes:
    """Logs which certificate secrets this leader changes. The log is `enabled` while a snapshot exists.

    A secret's path is logged before the secret changes, and stays logged until a newer snapshot has the change. Each
    log record belongs to one term. A leader never removes records of a later term, because its last requests may arrive
    late.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._folder = keys.PICTURE_CHANGES.at(prefix)
        self._certificates = f"{keys.clean_prefix(prefix)}/"
        self._ours = f"{keys.ours_prefix(prefix)}/"
        self._orders = f"{keys.ORDER.at(prefix)}/"
        self.on = False
        self.term = 0
        self._changing = Counter[str]()  # by path; includes writes with an unknown outcome
        self._noted = set[str]()
        self._due = set[str]()
        self._turn = trio.Lock()
        self._expected = Bell()
        # the current record: its path, version and content
        self._record = ""
        self._version = 0
        self._paths = list[str]()
        self._begin_record()

    async def begin(self, *, on: bool) -> None:
        """Start a new log: at the start of a term, or when storage may have lost logged paths."""
        async with self._turn:
            self.on = on
            self._noted = set()
            self._due = set()
            self._begin_record()

    def expect(self, path: str) -> None:
        """Queue a secret's path for logging, because its certificate is being ordered."""
        if self.on and path not in self._noted:
            self._due.add(path)
            self._expected.ring()

    async def run(self) -> None:
        """Write queued paths to the log. Never returns."""
        while True:
            await self._expected.wait()
            await trio.sleep(_GATHER)
            with suppress(AcmeManagerError):  # `log_before_write` retries
                async with self._turn:
                    await self._write()

    @asynccontextmanager
    async def changing(self, path: str) -> AsyncIterator[None]:
        """Log a certificate's secret before the block changes it. The caller then updates the shared map."""
        if path.startswith(self._orders):
            self.expect(self._certificates + path.removeprefix(self._orders))
        if path.startswith(self._ours) or not path.startswith(self._certificates):
            yield
            return
        while self.on and path not in self._noted:
            self._due.add(path)
            async with self._turn:  # callers that come meanwhile share the next write
                await self._write()
        self._changing[path] += 1
        try:
            yield
        except (StaleVersion, StorageDenied):
            self._changing[path] -= 1
            raise
        self._changing[path] -= 1

    @property
    def count(self) -> int:
        """The number of logged paths."""
        return len(self._noted)

    def changed(self, path: str) -> bool:
        """Return whether this leader has changed a secret since its term began, or since the last snapshot."""
        return path in self._noted or self._changing.get(path, 0) > 0

    async def read(self) -> Sequence[Collection[str]]:
        """Return the paths in each stored log record. Raises ValueError if a record can't be read."""
        return await together(self._paths_in, await self._storage.list(self._folder), at_once=_AT_ONCE)

    async def _paths_in(self, record: str) -> Collection[str]:
        secret = (await self._storage.get(record)).value or {}
        text = secret.get("secrets")
        if not isinstance(text, str):
            raise ValueError(f"the change list in {record} can't be read")
        return text.split("\n")

    async def cut(self) -> Sequence[str]:
        """Start a new record, and return the older records, which the next snapshot makes obsolete.

        Paths with a write in flight are logged again.
        """
        async with self._turn:
            self._begin_record()
            self._noted = set()
            self._due = {path for path, tasks in self._changing.items() if tasks > 0}
            earlier = await self._storage.list(self._folder)
            await self._write()
            return removable(earlier, self.term)

    async def _write(self) -> None:
        due = self._due - self._noted
        self._due = set()
        if not due:
            return
        paths = [*self._paths, *sorted(due)]
        record = {"owner": RECORD_OWNER, "secrets": "\n".join(paths)}
        try:
            self._version = await self._storage.put(self._record, record, expected=self._version)
        except StaleVersion:  # the previous write had succeeded after all
            self._begin_record()
            return
        except StorageDenied as error:
            _log.error(
                "storage denied updating the index snapshot (a cache of the certificate list), so a node may show "
                "outdated certificates just after it starts. In the Vault policy, allow 'create' and 'update' on "
                "the snapshot's path",
                error=error,
            )
        self._paths = paths
        self._noted |= due
        if len(paths) >= _NOTED:
            self._begin_record()

    def _begin_record(self) -> None:
        self._record = f"{self._folder}/{new_name(self.term)}"
        self._version = 0
        self._paths = []
