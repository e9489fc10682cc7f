"""Nodes that have only one collection, on storage whose writes can fail in every way."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import attrs
import msgspec

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import StaleVersion, StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import FixedClock, make_partial_deps, settings_with


@attrs.frozen
class Sample:
    """`make(key, number)` returns an entry that is unexpired at NOW. A higher number differs, and wins a merge."""

    declaration: Declaration
    make: Callable[[str, int], Any]
    keys: Sequence[str] = ("a", "b", "c", "d")


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    number: int
    text: str = ""
    revision: str = ""
    replies: dict[str, list[Note]] = {}


def declare_notes(rule: keys.OnRestore = keys.OnRestore.KEEP, **options: Any) -> Declaration[Note]:
    defaults = {
        "kind": keys.RecordKind("notes/{name}", rule),
        "title": "Notes",
        "entry_type": Note,
        "layout": RecordPerKey(),
        "sharing": ShareValues("note/"),
        "retention": Retention("while not negative", lambda note, _now: note.number < 0),
        "merge": lambda *notes: max(notes, key=lambda note: note.number),
    }
    return Declaration(**defaults | options)


class FaultyStorage(MemoryStorage):
    """`faults` has the fates of the next writes of entries: "ok", "refused", "lost response" or "late"."""

    def __init__(self) -> None:
        super().__init__(FixedClock())
        self.faults: list[str] = []
        self.request_count = 0
        self._late_writes = []

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        fault = self.faults.pop(0) if self.faults and not key.endswith(keys.ACCESS_CHANGES.path) else "ok"
        if fault == "ok":
            return await super().put(key, value, expected=expected)
        if fault == "lost response":
            await super().put(key, value, expected=expected)
        if fault == "late":
            self._late_writes.append((key, value, expected))
        raise StorageUnavailable(fault)

    async def purge(self, key: str) -> None:
        fault = self.faults.pop(0) if self.faults else "ok"
        if fault in {"ok", "lost response"}:
            await super().purge(key)
        if fault != "ok":
            raise StorageUnavailable(fault)

    async def deliver_late_writes(self) -> None:
        while self._late_writes:
            key, value, expected = self._late_writes.pop()
            with suppress(StaleVersion):
                await super().put(key, value, expected=expected)

    def take_snapshot(self):
        return {path: list(map(attrs.evolve, versions)) for path, versions in self._histories.items()}

    def restore(self, snapshot) -> None:
        self._histories = snapshot

    async def _checkpoint(self) -> None:
        self.request_count += 1
        await super()._checkpoint()


class Node:
    """A node that has received `gossip`. Without any, all nodes have restarted."""

    def __init__(self, declaration: Declaration, storage: MemoryStorage, gossip: Mapping | None = None) -> None:
        self.cluster = SingleNode()
        self.cluster.put_all(gossip or {})
        self.cluster.leading = False
        self.deps = make_partial_deps(storage, self.cluster, FixedClock(), settings_with(CommonConfig()))
        self.registry = self.deps.collections
        self.collection = self.registry.open(declaration)
        if gossip:
            self.deps.state.loaded.set()

    async def lead(self) -> Node:
        self.cluster.leading = True
        self.cluster.term += 1
        changes = await self.deps.access_changes.claim()
        await self.registry.take_over(changes)
        await self.deps.access_changes.restore(changes)
        self.deps.state.announce_load_complete(self.cluster.get_latest_stamp())
        return self

    async def save(self, key: str, entry: Any) -> None:
        async with write_batch() as batch:
            batch.put(self.collection, key, entry)

    def copy_map(self) -> dict[str, bytes]:
        return dict(self.cluster.items(""))
