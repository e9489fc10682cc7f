"""The typed interface through which a service reads and changes the entries of one declared kind."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Generic, TypeVar

import trio

from acme_manager.common.errors import Conflict, OutcomeUnknown, StateNotCurrent, Unavailable
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.server.services.collections.damage import list_damaged_paths
from acme_manager.server.services.collections.declaration import Declaration, Writes
from acme_manager.server.services.collections.layouts import Entries, GrowingShards
from acme_manager.server.services.collections.replicas import Replica, RevisionReplica
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.collections.synchronizer import CollectionDeps, LoadStatus, Synchronizer
from acme_manager.server.services.state.tables import ObservableTable

T = TypeVar("T")


class Collection(Generic[T]):
    """Entries by key. Every node reads its copy in `table`, or storage through `stored`. Only the leader writes.

    Methods that write raise Unavailable, after which the change may or may not be applied, Conflict and InvalidRequest.
    A change function is called once, and may raise an error to refuse the change. A written fact is merged with
    its current version.
    """

    def __init__(
        self,
        declaration: Declaration[T],
        stored: StoredCollection[T],
        replica: Replica[T],
        deps: CollectionDeps,
        store_unsaved: Callable[[Collection[T]], Awaitable[None]],
    ) -> None:
        self.declaration = declaration
        self.stored = stored
        self.synchronizer = Synchronizer(declaration, stored, replica, deps)
        self.needs_retry = False
        self.needs_early_flush = False
        self._replica = replica
        self._deps = deps
        self._store_unsaved = CoalescedCall(partial(store_unsaved, self))
        self._refresh_lock = trio.Lock()
        self._local_status: LoadStatus | None = None  # of this node's own read of storage
        self._unreadable_at_preload: set[str] = set()  # paths
        self._remembered_facts: dict[str, T] = {}  # by key

    @property
    def table(self) -> ObservableTable[T]:
        """This node's copy, which is empty until loaded. Call `require_loaded` before answering from the copy."""
        if self.declaration.sharing is None:
            raise ValueError(f"{self.declaration.title} are not shared, so no node has a copy: use `stored.read`")
        return self._replica.table

    @property
    def is_complete(self) -> bool:
        """Whether an entry that `table` lacks doesn't exist. If not, answers that depend on that must be "unknown"."""
        if self.declaration.sharing is None:
            return False
        return self._deps.state.loaded.is_set() and self._status in {None, LoadStatus.COMPLETE} and not self.is_outdated

    @property
    def is_outdated(self) -> bool:
        """Whether the leader has announced revisions that this node has yet to read."""
        return isinstance(self._replica, RevisionReplica) and not all(map(self.is_current, self._replica.list_keys()))

    @property
    def is_damaged(self) -> bool:
        """Whether `table` lacks entries because their records are unreadable."""
        return self._status == LoadStatus.DAMAGED

    def is_unreadable(self, key: str) -> bool:
        """Return True if `table` lacks an entry that an unreadable record may hold."""
        if not self.is_damaged or self.table.get(key) is not None:
            return False
        if isinstance(self.declaration.layout, GrowingShards):  # only storage knows the shard of a key
            return True
        paths = list_damaged_paths(self._deps.cluster) if self.synchronizer.status else self._unreadable_at_preload
        return self.stored.locate_path(key) in paths

    def is_current(self, key: str) -> bool:
        """Return False if the leader has announced another revision of an entry than `table` has."""
        return self._replica.is_current(key)

    def require_loaded(self) -> None:
        """Raise StillStarting or StateNotCurrent unless this node may answer from `table`."""
        self._deps.state.require_loaded()
        if self._status == LoadStatus.DENIED:
            raise StateNotCurrent(
                f"{self.declaration.title} are not loaded, because storage has denied access. In the Vault policy, "
                "allow 'read' and 'list' below the certificate prefix"
            )

    def get_fact(self, key: str) -> T | None:
        """Return the union of a fact's shared version and the version that this node remembers."""
        return self._merge_remembered(key, self._replica.table.get(key))

    async def read_fact(self, key: str) -> T | None:
        """On any node, return the union of a permanent fact in storage and this node's copies.

        Raises Unavailable, also if the record is unreadable and this node has no copy.
        """
        try:
            self.remember_fact(key, await self.stored.read(key))
        except Conflict as error:
            if self.get_fact(key) is None:
                raise Unavailable(f"{self.declaration.title} are unknown, because {error}") from error
        return self.get_fact(key)

    def remember_fact(self, key: str, stored: T | None) -> T | None:
        """On any node, keep a permanent fact that was read from storage. Return the union with earlier reads.

        Storage is ahead of `table` if gossip is late, or if a command has written the fact.
        """
        fact = self._merge_remembered(key, stored)
        if fact is not None:
            self._remembered_facts[key] = fact
        return fact

    async def store_remembered_facts(self) -> None:
        """As the leader, write back the remembered facts that a rollback has removed from storage."""
        if self._remembered_facts:
            await self.edit_many(list(self._remembered_facts), self.remember_fact)

    async def edit(self, key: str, change: Callable[[T | None], T | None]) -> T | None:
        """Store and publish what `change` makes of the current entry, and return that. None stands for no entry."""
        return (await self.edit_many([key], lambda _key, entry: change(entry)))[key]

    async def edit_many(
        self, keys: Iterable[str], change: Callable[[str, T | None], T | None]
    ) -> Mapping[str, T | None]:
        """Edit several entries with one write for each record. Only the changes within a record are atomic."""
        results: dict[str, T | None] = {}

        def change_encoded(entries: Entries, requested: Sequence[str]) -> Mapping[str, bytes | None]:
            decode = self.declaration.decode
            edits = self._encode_edits(entries, {key: change(key, decode(key, entries.get(key))) for key in requested})
            results.update({key: decode(key, edits.get(key, entries.get(key))) for key in requested})
            return edits

        await self.synchronizer.sync_keys(keys, change_encoded)
        return results

    async def edit_record(self, name: str, change: Callable[[dict[str, T]], object]) -> None:
        """Edit all entries of one record of a `Grouped` layout atomically. `change` modifies its argument."""

        def change_encoded(entries: Entries, _requested: Sequence[str]) -> Mapping[str, bytes | None]:
            decoded = {key: self.declaration.decode(key, encoded) for key, encoded in entries.items()}
            edited = {key: entry for key, entry in decoded.items() if entry is not None}
            deleted: dict[str, T | None] = dict.fromkeys(edited)
            change(edited)
            if any(self.declaration.layout.locate(key) != name for key in edited):
                raise ValueError(f"{self.declaration.title}: an entry does not belong in the record '{name}'")
            return self._encode_edits(entries, {**deleted, **edited})

        await self.synchronizer.sync_records([name], change_encoded)

    async def delete(self, key: str) -> None:
        """Delete an entry from storage and from all nodes, even if the entry is unreadable."""
        await self.synchronizer.sync_keys(
            [key], lambda entries, _requested: {**self._encode_edits(entries, {key: None}), key: None}
        )

    async def expire(self, key: str) -> None:
        """Delete an entry, even a fact, whose service has found that its retention has ended."""
        await self.synchronizer.sync_keys([key], lambda _entries, _requested: {key: None})

    async def reread(self, key: str) -> T | None:
        """As the leader, return the entry that `edit` would start from."""
        return await self.edit(key, lambda entry: entry)

    def put(self, key: str, entry: T) -> None:
        """Publish an observation, which the next periodic write stores."""
        self._require_periodic_writes()
        self.publish_unsaved(key, entry)

    def remove(self, key: str) -> None:
        """Remove an observation from all nodes now, and from storage with the next periodic write."""
        self._require_periodic_writes()
        self.publish_unsaved(key, None)

    def publish_unsaved(self, key: str, entry: T | None) -> None:
        """Publish an entry or (None) its removal ahead of storage. Services use `put` or `write_batch` instead."""
        if not self.declaration.may_be_ahead_of_storage:
            raise ValueError(f"{self.declaration.title} can only be changed with `edit`")
        previous = self._replica.get(key)
        if entry is None:
            self._check_deletion(key, previous)
            encoded = None
        else:
            self.stored.validate_key(key)
            encoded = self._replica.prepare(key, self._encode(key, entry, previous))
        self._replica.publish(key, encoded)
        # The previous leader may have shared the same fact without storing it.
        may_be_unsaved = self.declaration.holds_facts and self.synchronizer.needs_comparison
        if may_be_unsaved or self.declaration.differs_significantly(key, previous, encoded):
            self.synchronizer.mark_unsaved(key, previous)

    async def wait_until_stored(self, keys: Iterable[str]) -> None:
        """Store the published changes of some entries, together with concurrent callers. Raises OutcomeUnknown.

        Services use `write_batch` instead, which also has a failed write retried.
        """
        if not any(map(self.synchronizer.may_be_unsaved, keys)):
            return
        try:
            await self._store_unsaved()
        except (Unavailable, Conflict) as error:
            raise OutcomeUnknown(
                f"the change was made, but could not be stored, and may be lost: {error}. Check the result before you "
                "try again"
            ) from error

    def request_retry(self) -> None:
        """Have the leader store the changes of a failed or cancelled batch."""
        self.needs_retry = True
        self._deps.retry_requested.notify()

    async def retry_failed_writes(self) -> None:
        """Store the changes of failed batches, and settle the writes whose outcome is unknown."""
        if self.needs_retry:
            self.needs_retry = False
            await self._store_unsaved()
        await self.synchronizer.settle()

    def request_early_flush(self) -> None:
        """Have the unsaved changes stored within seconds, so that a crash doesn't lose a change of state."""
        self.needs_early_flush = True
        self._deps.early_flush_requested.notify()

    async def flush(self) -> None:
        """Store the unsaved changes now."""
        self.needs_early_flush = False
        await self.synchronizer.flush()

    async def refresh(self, *, force: bool = False) -> None:
        """On any node, read the entries of a kind that shares revisions, if they have changed. Raises Unavailable."""
        async with self._refresh_lock:
            if isinstance(self._replica, RevisionReplica) and (force or self.is_outdated or self._status is None):
                contents = await self.stored.read_all()
                if contents.unreadable_paths:  # damage must not look like a deletion
                    self._replica.adopt(contents.encoded, contents.encoded)
                    self._local_status = LoadStatus.DAMAGED
                else:
                    self._replica.adopt(contents.encoded, {*contents.encoded, *self.table.keys()})
                    self._local_status = LoadStatus.COMPLETE

    async def preload(self) -> None:
        """Fill this node's table from storage while the cluster has no leader. Raises Unavailable."""
        self._local_status = LoadStatus.DENIED  # unless the read succeeds
        if isinstance(self._replica, RevisionReplica):
            await self.refresh(force=True)
            return
        contents = await self.stored.read_all()
        async for key, entry in CooperativeIterator(contents.entries.items()):
            if self._deps.state.is_cold_start and self.table.get(key) is None:
                self.table.put(key, entry)
        self._unreadable_at_preload = contents.unreadable_paths
        self._local_status = LoadStatus.DAMAGED if contents.unreadable_paths else LoadStatus.COMPLETE

    async def delete_expired(self) -> None:
        """As the leader, delete the entries whose retention has ended."""
        declaration = self.declaration
        if declaration.retention.is_expired is None:
            return
        now = self._deps.clock.certainly_passed_time()
        entries = self.table if declaration.sharing else (await self.stored.read_all()).entries
        keys = CooperativeIterator(tuple(entries.keys()))
        expired = [key async for key in keys if declaration.is_expired(entries.get(key), now)]
        await self.edit_many(expired, lambda _key, entry: None if declaration.is_expired(entry, now) else entry)

    @property
    def _status(self) -> bytes | None:
        return self.synchronizer.status or self._local_status

    def _merge_remembered(self, key: str, fact: T | None) -> T | None:
        declaration = self.declaration
        if not declaration.holds_facts or declaration.merge is None or declaration.retention.is_expired:
            raise ValueError(f"{declaration.title} are not permanent facts")
        remembered = self._remembered_facts.get(key)
        if remembered is None:
            return fact
        return remembered if fact is None else declaration.merge(fact, remembered)

    def _require_periodic_writes(self) -> None:
        if self.declaration.writes is not Writes.PERIODIC:
            raise ValueError(f"{self.declaration.title} are not observations: use `edit` or `write_batch`")

    def _encode(self, key: str, entry: T, previous: bytes | None) -> bytes:
        declaration = self.declaration
        fact = declaration.decode(key, previous) if declaration.holds_facts else None
        if fact is not None and declaration.merge is not None:
            entry = declaration.merge(fact, entry)
        return declaration.encode(key, entry, previous)

    def _encode_edits(self, entries: Entries, edited: Mapping[str, T | None]) -> Mapping[str, bytes | None]:
        edits: dict[str, bytes | None] = {}
        for key, entry in edited.items():
            previous = entries.get(key)
            if entry is not None:
                encoded = self._encode(key, entry, previous)
                if encoded != previous:
                    edits[key] = self._replica.prepare(key, encoded)
            elif self.declaration.decode(key, previous) is not None:
                self._check_deletion(key, previous)
                edits[key] = None
        return edits

    def _check_deletion(self, key: str, encoded: bytes | None) -> None:
        fact = self.declaration.decode(key, encoded) if self.declaration.holds_facts else None
        if fact is not None and not self.declaration.is_expired(fact, self._deps.clock.certainly_passed_time()):
            raise ValueError(f"{self.declaration.title} can't be deleted: record the reversal as a later fact")
