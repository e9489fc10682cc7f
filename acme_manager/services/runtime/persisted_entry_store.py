"""Stores the entries of the shared map that have no records of their own."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping

import msgspec
import structlog

from acme_manager.domain.limits.sizes import MAX_SECRET_BYTES
from acme_manager.ports.storage import Storage
from acme_manager.storage.keys import COMPROMISED_KEY_BATCH, PERSISTED_ENTRIES, RecordKind
from acme_manager.storage.records import RecordStore

_log = structlog.get_logger(__name__)

LEAKED_KEY_PREFIX = "leaked/"  # + hash of a compromised key; the value is when the entry expires

_MAX_RECORD_BYTES = MAX_SECRET_BYTES - 16 * 1024
_KEYS_PER_BATCH = 1000  # a fifth of a record

Entries = Mapping[str, str]


class PersistedEntryStore:
    """Keeps entries in one record of limited size, and never drops a compromised key.

    Compromised keys come first in the record. When the record is full, they move out in batches. A batch is stored
    before its keys leave the record, and is never changed or deleted, so a crash between the two writes loses no key.

    All methods raise StorageUnavailable and StorageDenied.
    """

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._record = _make_record_store(storage, prefix, PERSISTED_ENTRIES)
        self._batches = _make_record_store(storage, prefix, COMPROMISED_KEY_BATCH)
        self._batch_folder = COMPROMISED_KEY_BATCH.build_path(prefix)
        self._batches_by_path: dict[str, Entries] = {}

    async def read(self) -> Entries:
        """Return all stored entries."""
        entries, _ = await self._record.get()
        return {**await self._read_batches(), **(entries or {})}

    async def write(self, entries: Entries, *, may_add_batches: bool = True) -> None:
        """Replace the entries. If they don't fit, log a warning and omit the last entries. Raises StaleVersion."""
        compromised_keys = {key: value for key, value in entries.items() if key.startswith(LEAKED_KEY_PREFIX)}
        other_entries = {key: value for key, value in entries.items() if key not in compromised_keys}
        if may_add_batches and len(_truncate_to_record_size(entries)) < len(entries):
            compromised_keys = await self._move_into_batches(compromised_keys)
        remaining = {**compromised_keys, **other_entries}
        fitting = _truncate_to_record_size(remaining)
        if len(fitting) < len(remaining):
            _log.warning(
                "cluster state (such as order counts, ignored discoveries and revoked serial numbers) is too large "
                "to save completely. The unsaved part stays in effect until all nodes are stopped at the same time",
                stored=len(fitting),
            )
        await self._record.put(fitting)

    async def _move_into_batches(self, compromised_keys: Entries) -> dict[str, str]:
        """Store as many full batches as possible, and return the keys that are in no batch."""
        batched = await self._read_batches()
        batch: dict[str, str] = {}
        for key, expiry in compromised_keys.items():
            if batched.get(key, "") < expiry:
                batch[key] = expiry
            if len(batch) == _KEYS_PER_BATCH:
                await self._batches.put(batch, hashlib.sha256(msgspec.json.encode(batch)).hexdigest())
                batch = {}
        return batch

    async def _read_batches(self) -> Entries:
        """Return the keys of all batches. A key that was reported twice gets the later expiry."""
        batched: dict[str, str] = {}
        # The list is not cached, because a restored snapshot may lack batches.
        for path in await self._storage.list(self._batch_folder):
            if not self._batches_by_path.get(path):
                batch, _ = await self._batches.get_by_path(path)
                self._batches_by_path[path] = batch or {}
            for key, expiry in self._batches_by_path[path].items():
                batched[key] = max(expiry, batched.get(key, ""))  # Unix milliseconds all have 13 digits
        return batched


def _make_record_store(storage: Storage, prefix: str, kind: RecordKind) -> RecordStore[Entries]:
    return RecordStore(
        storage,
        prefix,
        kind,
        lambda record: msgspec.json.decode(str(record.get("entries")), type=dict[str, str]),
        lambda entries: {"entries": json.dumps(entries)},
    )


def _truncate_to_record_size(entries: Entries) -> Entries:
    """Return the first entries that fit into one record."""
    fitting: dict[str, str] = {}
    size = 0
    for key, value in entries.items():
        # The record is JSON inside a JSON string, so each entry is escaped twice.
        size += len(json.dumps(json.dumps([key, value]))) - len('""')
        if size > _MAX_RECORD_BYTES:
            break
        fitting[key] = value
    return fitting
