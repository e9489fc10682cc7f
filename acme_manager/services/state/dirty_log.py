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

_NOTED = 300  # paths in a record of notes, which is written anew for each further one
_GATHER = 0.1  # seconds in which orders that begin share a write; no CA is that quick
_AT_ONCE = 4


def new_name(term: int) -> str:
    """Return a name that no other record has, for one of that term."""
    return f"{term}-{secrets.token_hex(8)}"


def removable(records: Iterable[str], term: int) -> list[str]:
    """Return those below the names that belong to that term, or to an earlier one."""
    terms = {record: re.search(r"/(\d+)-[0-9a-f]{16}(/\d+)?$", record) for record in records}
    return [record for record, found in terms.items() if found is None or int(found[1]) <= term]


class ChangeNotes:
    """This leader's notes of which certificates' secrets change. They are kept while there is a picture: `on`.

    A secret's path is noted before the secret changes, and stays noted until a newer picture has the change. A record
    of notes belongs to one term, and a leader removes none of a later one: what it writes last may arrive late.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage, self._folder = storage, keys.PICTURE_CHANGES.at(prefix)
        self._certificates, self._ours = f"{keys.clean_prefix(prefix)}/", f"{keys.ours_prefix(prefix)}/"
        self._orders = f"{keys.ORDER.at(prefix)}/"
        self.on, self.term = False, 0
        self._changing = Counter[str]()  # by path: how many tasks are at it, or have left unknown what they did
        self._noted, self._due = set[str](), set[str]()
        self._turn, self._expected = trio.Lock(), Bell()
        self._record, self._version, self._paths = "", 0, list[str]()  # the last record, and what it has
        self._begin_record()

    async def begin(self, *, on: bool) -> None:
        """Begin anew: with a term, or when storage may lack what has been noted."""
        async with self._turn:
            self.on = on
            self._noted, self._due = set(), set()
            self._begin_record()

    def expect(self, path: str) -> None:
        """Note a secret soon: its certificate is being ordered."""
        if self.on and path not in self._noted:
            self._due.add(path)
            self._expected.ring()

    async def run(self) -> None:
        """Note what is expected. Never returns."""
        while True:
            await self._expected.wait()
            await trio.sleep(_GATHER)
            with suppress(AcmeManagerError):  # whoever changes the secret tries again
                async with self._turn:
                    await self._write()

    @asynccontextmanager
    async def changing(self, path: str) -> AsyncIterator[None]:
        """Note a certificate's secret, which the block then changes. Whoever does that then tells the shared map."""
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
        """How many secrets are noted."""
        return len(self._noted)

    def changed(self, path: str) -> bool:
        """Return whether this leader has changed a secret since it began, or since the last picture."""
        return path in self._noted or self._changing.get(path, 0) > 0

    async def read(self) -> Sequence[Collection[str]]:
        """Return the paths in each record of notes in storage. Raises ValueError if one can't be read."""
        return await together(self._paths_in, await self._storage.list(self._folder), at_once=_AT_ONCE)

    async def _paths_in(self, record: str) -> Collection[str]:
        found = (await self._storage.get(record)).value or {}
        if not isinstance(text := found.get("secrets"), str):
            raise ValueError(f"the change list in {record} can't be read")
        return text.split("\n")

    async def cut(self) -> Sequence[str]:
        """Begin a new record; return the others, which nobody needs once a picture has what the map has from now on.

        What is being changed right now is noted again.
        """
        async with self._turn:
            self._begin_record()
            self._noted, self._due = set(), {path for path, tasks in self._changing.items() if tasks > 0}
            earlier = await self._storage.list(self._folder)
            await self._write()
            return removable(earlier, self.term)

    async def _write(self) -> None:
        due, self._due = self._due - self._noted, set()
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
        self._record, self._version, self._paths = f"{self._folder}/{new_name(self.term)}", 0, []
