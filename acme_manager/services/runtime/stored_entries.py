"""Records that are kept in storage and copied to the shared map, where every node can read them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Generic, TypeVar

import msgspec

from acme_manager.ports.storage import Storage
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import SharedMapRecords, unavailable_as_outcome_unknown
from acme_manager.storage.keys import RecordKind
from acme_manager.storage.records import RecordStore

T = TypeVar("T")


def make_json_record_store(storage: Storage, prefix: str, kind: RecordKind, record_type: type[T]) -> RecordStore[T]:
    """Return the storage side of a `ReplicatedRecordStore`. Each record is one JSON string."""

    def decode(secret: Mapping[str, Any]) -> T:
        return msgspec.json.decode(str(secret.get("record")), type=record_type)

    def encode(record: T) -> Mapping[str, Any]:
        return {"record": msgspec.json.encode(record).decode()}

    return RecordStore(storage, prefix, kind, decode, encode)


class ReplicatedRecordStore(Generic[T]):
    """Stores and replicates records of one type, by the key `<owner>/<id>`, or `<id>` if they have no owner.

    Only the leader writes, and callers must serialize their writes. Methods that write raise StorageUnavailable,
    StorageDenied, StaleVersion and OutcomeUnknown.
    """

    def __init__(
        self, deps: NodeDeps, kind: RecordKind, prefix: str, record_type: type[T], key_of: Callable[[T], str]
    ) -> None:
        self._ring = deps.ring
        self._storage = deps.storage
        self._access_changes = deps.access_changes
        self._map_prefix = prefix
        self._folder = kind.build_path(deps.certificate_prefix)
        self._key_of = key_of
        self._records = make_json_record_store(deps.storage, deps.certificate_prefix, kind, record_type)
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

    async def read_stored(self, key: str) -> T | None:
        """On any node, return a record as it is in storage. Raises StorageUnavailable, StorageDenied."""
        stored, _ = await self._records.get(*key.split("/"))
        return stored

    async def refresh(self, key: str) -> int:
        """Share a record as it is in storage, before a change is based on the record. Return its version.

        The two differ after a write whose outcome was unknown.
        """
        stored, version = await self._records.get(*key.split("/"))
        if stored != self.get(key) and key not in self._unsaved and not await self._ring.storage.is_rolled_back():
            self._share(key, stored)
        return version

    async def put(self, record: T, *, expected: int | None = None) -> None:
        """Store a record over the `expected` version, by default the current version. Then share the record."""
        key = self._key_of(record)
        version = await self._read_version(key) if expected is None else expected
        async with self._record_change(key):
            await self._records.put(record, *key.split("/"), expected=version)
            self._share(key, record)

    def put_deferred(self, record: T) -> None:
        """Share a record now, and leave it to `flush` to store it. Raises NotLeader, NoQuorum."""
        key = self._key_of(record)
        self._shared.put(key, record)
        self._unsaved.add(key)

    @property
    def has_unsaved_records(self) -> bool:
        """Whether `flush` has anything to do."""
        return bool(self._unsaved)

    async def flush(self) -> None:
        """Store the records that `put_deferred` has only shared."""
        for key in sorted(self._unsaved):
            record = self.get(key)
            if record is not None:
                version = await self._read_version(key)
                async with self._record_change(key):
                    await self._records.put(record, *key.split("/"), expected=version)
            if record == self.get(key):
                self._unsaved.discard(key)

    async def remove(self, record: T) -> None:
        """Replace a record in storage with a tombstone, then remove the record from the shared map."""
        key = self._key_of(record)
        version = await self._read_version(key)
        async with self._record_change(key):
            await self._records.put_tombstone(*key.split("/"), expected=version)
            self._share(key, None)

    async def purge_tombstones(self) -> None:
        """Remove the tombstones and their history from storage."""
        for path in await self._storage.list(self._folder):
            key = path.removeprefix(f"{self._folder}/")
            if self._shared.get_raw(key) is None and not (await self._storage.get(path)).value:
                await self._ring.confirm_leadership()
                await self._records.delete_record(*key.split("/"))

    async def load_from_storage(self, is_unsaved: Callable[[T, T | None], bool] | None = None) -> None:
        """As a new leader, make the shared map equal to storage.

        A shared record is stored instead if storage was rolled back, or if `is_unsaved(shared, stored)` says that the
        previous leader stopped before it could store the record. A tombstone always wins over an unsaved record.
        """
        stored = {self._key_of(record): record for record in (await self._records.read_all()).values()}
        rolled_back = await self._ring.storage.is_rolled_back()
        self._unsaved.clear()
        for key, shared in list(self._shared.items()):
            in_storage = stored.pop(key, None)
            if shared == in_storage:
                continue
            may_be_unsaved = is_unsaved is not None and is_unsaved(shared, in_storage)
            if rolled_back or (may_be_unsaved and (in_storage is not None or not await self._read_version(key))):
                self._unsaved.add(key)
            else:
                self._share(key, in_storage)
        for key, record in stored.items():
            self._share(key, record)
        await self.flush()

    async def _read_version(self, key: str) -> int:
        return (await self._storage.get(f"{self._folder}/{key}")).version

    def _record_change(self, key: str) -> AbstractAsyncContextManager[None]:
        return self._access_changes.record_change(self._map_prefix + key, f"{self._folder}/{key}")

    def _share(self, key: str, record: T | None) -> None:
        with unavailable_as_outcome_unknown():
            if record is None:
                self._shared.remove(key)
            else:
                self._shared.put(key, record)
