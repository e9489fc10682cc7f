"""Opens a node's collections, and decides when they are loaded, flushed, compared with storage and cleaned up."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

import structlog
import trio

from acme_manager.common.errors import AcmeManagerError, Conflict, StaleVersion, StorageDenied, Unavailable
from acme_manager.common.ports.storage import SERVER_READ_CONNECTIONS, Storage
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.relations import CERTIFICATE_REFERENCES, TOKEN_REFERENCES
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.declaration import Declaration, ShareRevisions, ShareValues
from acme_manager.server.services.collections.replicas import Replica, RevisionReplica, ValueReplica
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.collections.synchronizer import CollectionDeps, Difference, LoadStatus, Pace
from acme_manager.server.services.state.access_changes import PreviousChanges
from acme_manager.server.services.state.references import ReferenceIndex, ReferenceSource
from acme_manager.server.services.state.tables import ObservableTable, ReplicatedTable, SharedMapRecords

T = TypeVar("T")
_log = structlog.get_logger(__name__)

_MAX_ENTRIES_READ_AT_FAILOVER = 100  # of one collection; a larger collection is compared in the background
_MAX_CONCURRENT_COLLECTIONS = 4
_RETRY_SECONDS = 1.0
_EARLY_FLUSH_INTERVAL_SECONDS = 2.0
_REFRESH_INTERVAL_SECONDS = 600.0  # finds secrets that were changed directly in storage


class CollectionRegistry:
    """All collections of a node. Enter `subscribed` before use. Methods that wait raise Unavailable and Conflict."""

    def __init__(self, storage: Storage, certificate_prefix: str, deps: CollectionDeps) -> None:
        self._storage = storage
        self._prefix = certificate_prefix
        self._deps = deps
        self._collections: dict[Declaration[Any], Collection[Any]] = {}
        self._subscriptions: list[Callable[[], AbstractContextManager[None]]] = []
        self._active_subscriptions: ExitStack | None = None
        self._revision_announced = WakeupEvent()
        self.references = ReferenceIndex()
        self.references.add_source(ReferenceSource("Certificates", deps.state.certificates), CERTIFICATE_REFERENCES)
        self.references.add_source(ReferenceSource("Tokens", deps.state.tokens), TOKEN_REFERENCES)

    def __iter__(self) -> Iterator[Collection[Any]]:
        return iter(self._collections.values())

    def open(self, declaration: Declaration[T], table: ReplicatedTable[T] | None = None) -> Collection[T]:
        """Return the node's collection of a kind. Pass `table` if `ClusterState` already follows the entries."""
        if declaration not in self._collections:
            stored = StoredCollection(declaration, self._storage, self._prefix)
            replica = self._make_replica(declaration, table)
            collection = Collection(declaration, stored, replica, self._deps, self._store_unsaved)
            self._collections[declaration] = collection
            if isinstance(declaration.references, Mapping):
                source = ReferenceSource(
                    declaration.title, collection.table, declaration.label, lambda: collection.is_complete
                )
                self.references.add_source(source, declaration.references)
        return self._collections[declaration]

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Keep all tables up to date while the block runs."""
        with ExitStack() as stack:
            for subscribe in self._subscriptions:
                stack.enter_context(subscribe())
            self._active_subscriptions = stack
            try:
                yield
            finally:
                self._active_subscriptions = None

    async def preload(self) -> None:
        """Fill this node's tables from storage while the cluster has no leader."""

        async def preload(collection: Collection[Any]) -> None:
            if isinstance(collection.table, ReplicatedTable):
                self._deps.state.preloaded_tables.add(collection.table)
            with self._tolerate_denial(collection):
                await collection.preload()

        await self._run_for_each(preload, _is_shared)

    async def take_over(self, previous: PreviousChanges) -> None:
        """As a new leader, read what the first write may depend on. `catch_up` compares the rest."""
        is_log_sufficient = previous.other_tokens_match and not self._deps.state.is_cold_start

        async def take_over(collection: Collection[Any]) -> None:
            synchronizer = collection.synchronizer
            logged_records = synchronizer.begin_term(previous)
            declaration = collection.declaration
            may_lack_decisions = previous.is_full and (
                not declaration.may_be_ahead_of_storage or declaration.holds_facts
            )
            with self._tolerate_denial(collection):
                if not _is_shared(collection):
                    await synchronizer.settle()
                elif _is_large(collection) and is_log_sufficient and not may_lack_decisions:
                    await synchronizer.sync_records(logged_records)
                else:
                    await synchronizer.sync_all()
                    await synchronizer.settle()

        await self._run_for_each(take_over, max_concurrency=SERVER_READ_CONNECTIONS)

    async def reconcile(self, *, after_rollback: bool, pace: Pace | None = None) -> Sequence[Difference]:
        """Compare the copies with storage, and return what rollbacks have changed since `forget_differences`.

        Kinds with batches or periodic writes can be very large, so they are read only after a rollback or damage.
        `pace` applies to large collections.
        """

        async def reconcile(collection: Collection[Any]) -> None:
            if after_rollback or not collection.declaration.may_be_ahead_of_storage or not collection.is_complete:
                with self._tolerate_denial(collection):
                    await collection.synchronizer.sync_all(pace if _is_large(collection) else None)

        if after_rollback:
            with suppress(Conflict):  # a damaged record has its own alert, and must not stop the repair
                await self._run_for_each(Collection.store_remembered_facts)
        await self._run_for_each(reconcile, _is_shared)
        return [difference for collection in self for difference in collection.synchronizer.differences.values()]

    def forget_differences(self) -> None:
        """Forget the results of `reconcile`, once the review of the restore has stored them."""
        for collection in self:
            collection.synchronizer.differences.clear()

    async def flush(self) -> None:
        """Store all unsaved changes."""
        await self._run_for_each(Collection.flush)

    async def catch_up(self) -> None:
        """As the leader, do all postponed work. Without any, storage gets no request."""

        async def catch_up(collection: Collection[Any]) -> None:
            await collection.synchronizer.compare_once()
            await collection.synchronizer.settle()
            await collection.flush()

        await self._run_for_each(catch_up)

    async def clean_up(self) -> None:
        """As the leader, delete expired entries and old tombstones."""

        async def clean_up(collection: Collection[Any]) -> None:
            await collection.delete_expired()
            await collection.synchronizer.purge_tombstones()

        if self._deps.state.loaded.is_set():
            await self._run_for_each(clean_up)

    async def retry_failed_writes(self) -> None:
        """As the leader, promptly repeat or settle the writes that have failed. Never returns."""

        async def retry(collection: Collection[Any]) -> None:
            try:
                await collection.retry_failed_writes()
            except AcmeManagerError as error:  # `catch_up` reports errors that last
                if _is_transient(error):
                    collection.request_retry()

        while True:
            await self._deps.retry_requested.wait()
            await self._run_for_each(retry)
            await trio.sleep(_RETRY_SECONDS)

    async def run_early_flushes(self) -> None:
        """As the leader, store unsaved changes on request, without delaying retries. Never returns."""
        while True:
            await self._deps.early_flush_requested.wait()
            with suppress(AcmeManagerError):  # `catch_up` retries, and reports errors that last
                await self._run_for_each(Collection.flush, lambda collection: collection.needs_early_flush)
            await trio.sleep(_EARLY_FLUSH_INTERVAL_SECONDS)

    async def refresh_continuously(self) -> None:
        """On every node, read the entries whose revisions the leader announces. Never returns."""
        while True:
            is_outdated = any(collection.is_outdated for collection in self)
            with trio.move_on_after(_RETRY_SECONDS if is_outdated else _REFRESH_INTERVAL_SECONDS) as timeout:
                await self._revision_announced.wait()
            with suppress(Unavailable):  # the health checks report storage errors
                await self._run_for_each(
                    partial(Collection.refresh, force=timeout.cancelled_caught and not is_outdated)
                )

    async def _store_unsaved(self, collection: Collection[Any]) -> None:
        with self._tolerate_denial(collection):
            await collection.flush()

    async def _run_for_each(
        self,
        action: Callable[[Collection[Any]], Awaitable[None]],
        condition: Callable[[Collection[Any]], bool] = lambda _collection: True,
        *,
        max_concurrency: int = _MAX_CONCURRENT_COLLECTIONS,
    ) -> None:
        """Run an action for the collections that meet a condition. An error in one doesn't stop the others."""
        errors: list[AcmeManagerError] = []

        async def run(collection: Collection[Any]) -> None:
            try:
                await action(collection)
            except AcmeManagerError as error:
                errors.append(error)

        await map_concurrently(run, list(filter(condition, self)), max_concurrency=max_concurrency)
        if errors:
            raise errors[0]

    @contextmanager
    def _tolerate_denial(self, collection: Collection[Any]) -> Iterator[None]:
        try:
            yield
        except StorageDenied as error:
            if not collection.declaration.is_optional:
                raise
            _log.warning(
                "storage denied access to a kind of record, so the server continues without these records. In the "
                "Vault policy, allow the operation in the error field",
                kind=collection.declaration.title,
                error=str(error),
            )
            if self._deps.cluster.is_leader() and collection.synchronizer.status is None:
                collection.synchronizer.announce(LoadStatus.DENIED)

    def _make_replica(self, declaration: Declaration[T], table: ReplicatedTable[T] | None) -> Replica[T]:
        cluster = self._deps.cluster
        sharing = declaration.sharing
        if isinstance(sharing, ShareValues):
            if table is None:
                table = ReplicatedTable(SharedMapRecords[T](cluster, sharing.prefix, declaration.parse))
                self._subscribe(table.subscribed)
            return ValueReplica(table, cluster, sharing.prefix)
        if isinstance(sharing, ShareRevisions):
            self._subscribe(partial(cluster.watch, sharing.map_key, lambda *_: self._revision_announced.notify()))
            return RevisionReplica(declaration, cluster, sharing.map_key)
        return Replica(ObservableTable())

    def _subscribe(self, subscribe: Callable[[], AbstractContextManager[None]]) -> None:
        self._subscriptions.append(subscribe)
        if self._active_subscriptions is not None:
            self._active_subscriptions.enter_context(subscribe())


def _is_shared(collection: Collection[Any]) -> bool:
    return collection.declaration.sharing is not None


def _is_large(collection: Collection[Any]) -> bool:
    return len(collection.table) > _MAX_ENTRIES_READ_AT_FAILOVER


def _is_transient(error: AcmeManagerError) -> bool:
    return isinstance(error, Unavailable | StaleVersion) and not isinstance(error, StorageDenied)
