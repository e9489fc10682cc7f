"""Records that are kept in storage and copied to the shared map, where every node can read them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Generic, TypeVar

import msgspec

from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import SharedMapRecords, unavailable_as_outcome_unknown
from acme_manager.storage.keys import RecordKind

T = TypeVar("T")


class ReplicatedRecordStore(Generic[T]):
    """Stores and replicates records of one type, by the key `<owner>/<id>`.

    Only the leader writes, and callers must serialize their writes. Methods that write raise StorageUnavailable,
    StorageDenied and OutcomeUnknown.
    """

    def __init__(
        self, deps: NodeDeps, kind: RecordKind, prefix: str, record_type: type[T], key_of: Callable[[T], str]
    ) -> None:
        def decode(secret: Mapping[str, Any]) -> T:
            return msgspec.json.decode(str(secret.get("record")), type=record_type)

        def encode(record: T) -> Mapping[str, Any]:
            return {"record": msgspec.json.encode(record).decode()}

        self._ring = deps.ring
        self._key_of = key_of
        self._records = deps.make_record_store(kind, decode, encode)
        self._shared = SharedMapRecords(deps.ring, prefix, record_type)
        self._unsaved: set[str] = set()

    def get(self, key: str) -> T | None:
        """Return a record, if there is one."""
        return self._shared.get(key)

    def iter_records(self, owner: str = "") -> Iterator[T]:
        """Yield the records of an owner, or of all owners, in no particular order."""
        for _, record in self._shared.items(f"{owner}/" if owner else ""):
            yield record

    def watch_changes(self, listener: Callable[[str, T | None], None]) -> AbstractContextManager[None]:
        """Call `listener` with every existing or changed record, and with None for a removal, while the block runs."""
        return self._shared.watch_changes(listener)

    async def put(self, record: T) -> None:
        """Store a record, then share it."""
        key = self._key_of(record)
        await self._records.put(record, *key.split("/"))
        with unavailable_as_outcome_unknown():
            self._shared.put(key, record)

    def put_deferred(self, record: T) -> None:
        """Share a record now, and leave it to `flush` to store it. Raises NotLeader, NoQuorum."""
        key = self._key_of(record)
        self._shared.put(key, record)
        self._unsaved.add(key)

    async def flush(self) -> None:
        """Store the records that `put_deferred` has only shared."""
        for key in sorted(self._unsaved):
            record = self.get(key)
            if record is not None:
                await self._records.put(record, *key.split("/"))
            if record == self.get(key):
                self._unsaved.discard(key)

    async def remove(self, record: T) -> None:
        """Remove a record from storage, then from the shared map."""
        key = self._key_of(record)
        await self._records.delete_record(*key.split("/"))
        with unavailable_as_outcome_unknown():
            self._shared.remove(key)

    async def load_from_storage(self, is_unsaved: Callable[[T, T | None], bool] | None = None) -> None:
        """As a new leader, make the shared map equal to storage.

        A shared record is stored instead if storage was rolled back, or if `is_unsaved(shared, stored)` says that the
        previous leader stopped before it could store the record.
        """
        stored = {self._key_of(record): record for record in (await self._records.read_all()).values()}
        rolled_back = await self._ring.storage.is_rolled_back()
        self._unsaved.clear()
        with unavailable_as_outcome_unknown():
            for key, shared in list(self._shared.items()):
                in_storage = stored.pop(key, None)
                if shared == in_storage:
                    continue
                if rolled_back or (is_unsaved is not None and is_unsaved(shared, in_storage)):
                    self._unsaved.add(key)
                elif in_storage is None:
                    self._shared.remove(key)
                else:
                    self._shared.put(key, in_storage)
            for key, record in stored.items():
                self._shared.put(key, record)
        await self.flush()
