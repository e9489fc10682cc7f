"""Saves selected entries of the shared map to storage, so that they survive a restart of the whole cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

import attrs
import trio

from acme_manager.domain.cluster import formats
from acme_manager.errors import (
    StaleVersion,
)
from acme_manager.services.leader.retry import retry_forever
from acme_manager.services.runtime.background_tasks import run_and_save_on_shutdown
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.runtime.persisted_entry_store import PersistedEntryStore
from acme_manager.util.concurrency import CooperativeIterator, WakeupEvent

_MIN_URGENT_SAVE_INTERVAL_SECONDS = 5.0  # a bulk revocation changes thousands of entries


@attrs.define(kw_only=True, eq=False, repr=False)
class SharedMapPersister:
    """Persists shared map entries that control permissions, but change too often for one record each.

    The map lasts only as long as a node runs. So the leader writes the entries below `prefixes` to storage,
    twice a minute and at shutdown. After a cold start, the first leader restores them before it accepts orders.
    A crash of all nodes can lose the last half minute.
    """

    deps: NodeDeps
    prefixes: Sequence[str]
    _written: tuple[Mapping[str, str], bool] | None = attrs.field(default=None, init=False)
    _store: PersistedEntryStore = attrs.field(init=False)

    @_store.default
    def _create_store(self) -> PersistedEntryStore:
        return PersistedEntryStore(self.deps.storage, self.deps.certificate_prefix)

    async def store_again_after_rollback(self) -> None:
        """Replace the entries of a restored snapshot, which may lack compromised keys, with the current entries."""
        if await self.deps.ring.storage.is_rolled_back():
            self._written = None
            await self.save_if_changed()

    async def restore_from_storage(self) -> None:
        """Publish the stored entries, as the first leader after a cold start. Raises NotLeader, NoQuorum."""
        stored = await retry_forever(self._store.read)
        async for key, value in CooperativeIterator(stored.items()):
            if key.startswith(tuple(self.prefixes)) and self.deps.ring.get(key) is None:
                self.deps.ring.put(key, value.encode())

    async def save_if_changed(self) -> None:
        """Write the entries if they have changed. Raises StorageUnavailable, StorageDenied."""
        entries = self._collect_entries()
        may_add_batches = self.deps.ring.get_data_format() >= formats.COMPROMISED_KEY_BATCHES
        while (entries, may_add_batches) != self._written:
            with suppress(StaleVersion):
                await self._store.write(entries, may_add_batches=may_add_batches)
                self._written = (entries, may_add_batches)

    async def run_with_final_save(self, save_loop: Callable[[], Awaitable[None]]) -> None:
        """Run the periodic save loop, and save once more if the node stops. Never returns."""
        self._written = None  # another leader may have written since
        await run_and_save_on_shutdown(self.deps.ring, self.save_if_changed, save_loop)

    async def save_promptly(self, urgent_prefix: str, save_now: WakeupEvent) -> None:
        """Notify `save_now` when an entry below a prefix changes, so that the next backup has it. Never returns."""
        changed = WakeupEvent()
        with self.deps.ring.watch(urgent_prefix, lambda _key, _value: changed.notify()):
            while True:
                await changed.wait()
                save_now.notify()
                await trio.sleep(_MIN_URGENT_SAVE_INTERVAL_SECONDS)

    def _collect_entries(self) -> Mapping[str, str]:
        return {key: value.decode() for prefix in self.prefixes for key, value in sorted(self.deps.ring.items(prefix))}
