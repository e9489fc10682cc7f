"""Awaited writes that take effect on all nodes before storage has them, such as the refusal of a compromised key."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from acme_manager.common.errors import OutcomeUnknown
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.services.collections.collection import Collection

T = TypeVar("T")


class WriteBatch:
    """Publishes the changes that a `write_batch` block waits for. Methods raise NotLeader, NoQuorum.

    A batch refuses changes outside its block, where nothing would wait for storage.
    """

    def __init__(self) -> None:
        self.changed_keys: dict[Collection[Any], set[str]] = {}
        self.is_open = False

    def put(self, collection: Collection[T], key: str, entry: T) -> None:
        """Publish an entry."""
        self.include(collection, key)
        collection.publish_unsaved(key, entry)

    def remove(self, collection: Collection[Any], key: str) -> None:
        """Remove an entry from all nodes, if the entry exists."""
        self.include(collection, key)
        if collection.table.get(key) is not None:
            collection.publish_unsaved(key, None)

    def include(self, collection: Collection[Any], key: str) -> None:
        """Also wait for an entry that an earlier or concurrent batch may have published without storing."""
        if not self.is_open:
            raise RuntimeError(f"{collection.declaration.title}: use a batch only inside its `write_batch` block")
        self.changed_keys.setdefault(collection, set()).add(key)

    def include_unsaved(self, collection: Collection[Any]) -> None:
        """Also wait for all entries of a collection that storage may lack."""
        for key in collection.synchronizer.list_unsaved_keys():
            self.include(collection, key)


@asynccontextmanager
async def write_batch(*, is_best_effort: bool = False) -> AsyncIterator[WriteBatch]:
    """Wait at the end of the block until storage has the batch's changes. Concurrent batches share their writes.

    A batch is not atomic. If the block or a write fails, the changes stay published, and the leader retries the write.
    A failed write raises OutcomeUnknown, unless `is_best_effort` is set. Set that only if a lost change is harmless, or
    will be found again.
    """
    batch = WriteBatch()
    errors: list[OutcomeUnknown] = []

    async def store(collection: Collection[Any]) -> None:
        try:
            await collection.wait_until_stored(batch.changed_keys[collection])
        except OutcomeUnknown as error:  # must not cancel the writes of the other collections
            errors.append(error)
        else:
            del batch.changed_keys[collection]

    try:
        batch.is_open = True
        yield batch
        batch.is_open = False
        if batch.changed_keys:
            await map_concurrently(store, list(batch.changed_keys))
    finally:
        batch.is_open = False
        for collection in batch.changed_keys:
            collection.request_retry()
    if errors and not is_best_effort:
        raise errors[0]
