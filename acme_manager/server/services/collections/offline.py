"""Changes entries without a leader, for commands and restores. Services write through `Collection`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from acme_manager.server.services.collections.layouts import Entries, RecordValue, group_by_record
from acme_manager.server.services.collections.stored import Record, StoredCollection

T = TypeVar("T")


class OfflineCollection(StoredCollection[T]):
    """Writes with check-and-set, but doesn't fence, settle or publish. A test lists the modules that may do that."""

    async def edit(self, key: str, change: Callable[[T | None], T]) -> None:
        """Change an entry without a leader, as a command does. No node may have a copy. Raises Conflict."""

        async def edit_record(record: Record, _keys: Sequence[str]) -> None:
            previous = record.entries.get(key)
            entry = self._declaration.decode(key, previous)
            if previous is not None and entry is None:
                raise record.build_unreadable_error()
            encoded = self._declaration.encode(key, change(entry), previous)
            if encoded != previous:
                await self.write(record, self.pack(record, {**record.entries, key: encoded}))

        await self.visit(group_by_record(self._layout, [key]), edit_record)

    async def merge_entries(self, entries: Entries) -> None:
        """Add entries to storage that no leader has loaded yet, as after a restore. Raises Conflict."""

        async def merge(record: Record, keys: Sequence[str]) -> None:
            merged = dict(record.entries)
            for key in keys:
                merged[key] = self._declaration.merge_encoded(key, merged.get(key), entries[key]) or entries[key]
            if merged != record.entries:
                await self.write(record, self.pack(record, merged))

        await self.visit(group_by_record(self._layout, entries), merge)

    async def remove_entries(self, keys: Sequence[str]) -> None:
        """Remove entries from storage that no leader has loaded yet. An unreadable record stays. Raises Conflict."""

        async def remove(record: Record, removed_keys: Sequence[str]) -> None:
            remaining = {key: encoded for key, encoded in record.entries.items() if key not in removed_keys}
            if remaining != record.entries:
                await self.write(record, self.pack(record, remaining))

        await self.visit(group_by_record(self._layout, keys), remove)

    async def merge_record(self, name: str, value: RecordValue) -> None:
        """Add the entries of a record from other storage, whose shards may differ. Raises ValueError, Conflict."""
        if value and value != self._declaration.tombstone and not self._is_split(Record(name, "", 0, value, {})):
            await self.merge_entries(self._layout.unpack(name, value))
