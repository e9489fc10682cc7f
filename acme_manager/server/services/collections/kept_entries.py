"""Compatibility with formats below 27, which keep several collections together in the record `kept-entries`.

While that record is *in use*, the shared map has the valid entries. The leader saves the map to the record, and notes
each change in the access change log, because leaders of earlier releases read only those two. Of the collections' own
shards, only facts count.

At format 27 the leader copies the entries into the shards, and then replaces the record with a marker. No change is
acknowledged in between. Without the marker, as after a crash or the restore of an old snapshot, the move starts over.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.ports.storage import Storage, VersionedValue
from acme_manager.common.storage.keys import COMPROMISED_KEY_BATCH, PERSISTED_ENTRIES, OnRestore
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.cluster import formats
from acme_manager.domain.limits.sizes import KIB, MAX_SECRET_BYTES
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.damage import DamagedRecords
from acme_manager.server.services.collections.declaration import Declaration, ShareValues
from acme_manager.server.services.collections.layouts import Entries, group_by_record
from acme_manager.server.services.collections.stored import Record, StoredCollection, log_unreadable_record
from acme_manager.server.services.collections.synchronizer import CollectionDeps
from acme_manager.server.services.state.access_changes import PreviousChanges

_log = structlog.get_logger(__name__)

_COMPROMISED_KEY_PREFIX = "leaked/"
# This list is final. A full record omits the last entries.
_PREFIXES = (
    _COMPROMISED_KEY_PREFIX,
    "restore-hold/",
    "asked/",
    "acme-pending/",
    "left-alone/",
    "get-started/",
    "identity-scan/",
    "acme-ca-metadata/",
    "dns-test/",
    "dns-order/",
    "dns-failure/",
    "revoked-client/",
    "retired/",
    "revoked/",
    "ratelimit/",
    "loss/",
)
_MAX_RECORD_BYTES = MAX_SECRET_BYTES - 16 * KIB
_KEYS_PER_BATCH = 1000  # a fifth of a record

MapEntries = Mapping[str, str]  # by key of the shared map


def get_kept_prefix(declaration: Declaration[Any]) -> str:
    """Return the map prefix of a kind that earlier formats have in `kept-entries`, or else an empty string."""
    sharing = declaration.sharing
    return sharing.prefix if isinstance(sharing, ShareValues) and sharing.prefix in _PREFIXES else ""


class KeptEntries:
    """The leader's use of the record. Methods that wait raise Unavailable and Conflict."""

    def __init__(self, storage: Storage, certificate_prefix: str, deps: CollectionDeps) -> None:
        self.collections: dict[str, Collection[Any]] = {}  # by map prefix
        self._deps = deps
        self._cluster = deps.cluster
        self._record = _KeptRecord(storage, certificate_prefix, deps.cluster.confirm_leadership)
        self._damaged = DamagedRecords(deps.cluster, "kept-entries")
        self._is_in_use = False
        self._loaded_term: int | None = None
        self._saved: tuple[MapEntries, int] | None = None  # with the format
        self._lock = trio.Lock()

    def log_change(self, map_key: str, value: bytes | None) -> None:
        """Note a change of the shared map for the next leader, while the record is in use."""
        if self._is_in_use:
            self._deps.change_log.record_value(map_key, value)

    async def take_over(self, previous: PreviousChanges, load_collections: Callable[[], Awaitable[None]]) -> None:
        """As a new leader, publish what the shared map may lack, load the collections, and move the entries if due."""
        self._loaded_term = None
        logged = {key: change.value for key, change in previous.changes.items() if not change.paths}
        is_cold_start = self._deps.state.is_cold_start
        await self._load(only_facts=not is_cold_start, has_logged_values=bool(logged))
        if self._is_in_use and logged:
            is_log_outdated = not is_cold_start and await self._deps.is_storage_behind()
            await self._publish(logged, only_facts=is_log_outdated)
        await load_collections()
        self._loaded_term = self._cluster.leader_term()
        await self.save()

    async def repair_rollback(self) -> None:
        """Replace the record of a restored snapshot with the current entries."""
        await self._load(only_facts=True)
        await self.save()
        if self._is_in_use:
            await self._deps.change_log.replace_restored_values()

    async def save_changes_of(self, declaration: Declaration[Any]) -> None:
        """Store the changes of a kind if its collection can't do that yet."""
        if not get_kept_prefix(declaration):
            return
        # Backups don't contain the log, which is therefore enough only for entries that a restore may revert.
        if self._can_move or declaration.kind.on_restore is not OnRestore.REVERT:
            await self.save()
        await self._deps.change_log.flush()

    async def save(self) -> None:
        """Write the record if the entries have changed or, at format 27, move them. Afterwards, this does nothing."""
        async with self._lock:
            if not self.collections or self._loaded_term is None or self._loaded_term != self._cluster.leader_term():
                return
            if not self._can_move:
                self._set_in_use(is_in_use=True)
                current = (self._collect_entries(), self._cluster.get_data_format())
                if current != self._saved:
                    self._saved = None  # a failed write may still arrive
                    await self._record.write(*current)
                    self._saved = current
            elif self._is_in_use:
                await self._move()

    @property
    def _can_move(self) -> bool:
        return self._cluster.get_data_format() >= formats.COLLECTIONS

    async def _load(self, *, only_facts: bool, has_logged_values: bool = False) -> None:
        if not self.collections:
            return
        async with self._lock:
            content = await self._record.read()
            if not only_facts:  # no node has a copy, so the report stays although `save` replaces the record
                for path in content.unreadable_paths:
                    self._damaged.add(path)
            self._saved = None
            is_unwritten = not content.is_moved and has_logged_values
            self._set_in_use(is_in_use=content.is_in_use or is_unwritten)
            await self._publish({key: text.encode() for key, text in content.entries.items()}, only_facts=only_facts)

    async def _move(self) -> None:
        self._saved = None
        entries = self._collect_entries()
        for collection in self.collections.values():
            await _fill_shards(collection.declaration, collection.stored, entries, self._cluster.confirm_leadership)
        await self._record.mark_as_moved()
        self._set_in_use(is_in_use=False)

    async def _publish(self, entries: Mapping[str, bytes | None], *, only_facts: bool) -> None:
        async for map_key, value in CooperativeIterator(entries.items()):
            folder, _, key = map_key.partition("/")
            collection = self.collections.get(f"{folder}/")
            if collection is None:
                continue
            shared = self._cluster.get(map_key)
            if collection.declaration.holds_facts:
                valid = collection.declaration.merge_encoded(key, shared, value)
            else:
                valid = shared if only_facts else value
            if valid == shared:
                continue
            if valid is None:
                self._cluster.remove(map_key)
            else:
                self._cluster.put(map_key, valid)

    def _collect_entries(self) -> MapEntries:
        return {key: value.decode() for prefix in _PREFIXES for key, value in self._cluster.items(prefix)}

    def _set_in_use(self, *, is_in_use: bool) -> None:
        self._is_in_use = is_in_use
        for collection in self.collections.values():
            collection.synchronizer.awaits_move = is_in_use


async def copy_kept_entries(storage: Storage, prefix: str, declarations: Iterable[Declaration[Any]]) -> None:
    """Without a node, make old data readable through `StoredCollection`. The data's own release can still open it."""
    content = await _KeptRecord(storage, prefix).read()
    for declaration in filter(get_kept_prefix, declarations):
        if content.is_in_use or (content.entries and declaration.holds_facts):
            await _fill_shards(declaration, StoredCollection(declaration, storage, prefix), content.entries)


async def read_kept_entries(storage: Storage, prefix: str, declarations: Iterable[Declaration[Any]]) -> MapEntries:
    """Without a node, return the entries of some kinds, whether or not they have moved."""
    content = await _KeptRecord(storage, prefix).read()
    entries: dict[str, str] = {}
    for declaration in filter(get_kept_prefix, declarations):
        encoded = _select_entries(declaration, content.entries)
        if declaration.holds_facts or not content.is_in_use:
            stored = await StoredCollection(declaration, storage, prefix).read_all()
            encoded = _merge(declaration, stored.encoded, encoded)
        entries |= {get_kept_prefix(declaration) + key: value.decode() for key, value in encoded.items()}
    return entries


async def list_unreadable_kept_paths(storage: Storage, prefix: str) -> Sequence[str]:
    """Without a node, return the paths of the record and its batches that are unreadable."""
    return (await _KeptRecord(storage, prefix).read()).unreadable_paths


async def edit_kept_entries(
    storage: Storage, prefix: str, declarations: Sequence[Declaration[Any]], change: Callable[[MapEntries], MapEntries]
) -> None:
    """Without a node, change the entries of some kinds, whether or not they have moved. Facts can only be added."""
    previous = await read_kept_entries(storage, prefix, declarations)
    changed = change(previous)
    if changed != previous:
        for declaration in filter(get_kept_prefix, declarations):
            await _fill_shards(declaration, StoredCollection(declaration, storage, prefix), changed)
    record = _KeptRecord(storage, prefix)
    content = await record.read()
    others = {key: text for key, text in content.entries.items() if key not in previous}
    if content.is_in_use and {**others, **changed} != content.entries:  # earlier releases don't read facts in shards
        await record.write({**others, **changed}, formats.COMPROMISED_KEY_BATCHES)


async def _fill_shards(
    declaration: Declaration[Any],
    stored: StoredCollection[Any],
    map_entries: MapEntries,
    confirm_leadership: Callable[[], Awaitable[object]] | None = None,
) -> None:
    """Replace the stored entries of a kind, which may be left from an interrupted move. Facts are merged instead."""
    entries = _select_entries(declaration, map_entries)

    async def fill(record: Record, keys: Sequence[str]) -> None:
        filled = {key: entries[key] for key in keys}
        if declaration.holds_facts:
            filled = _merge(declaration, record.entries, filled)
        if confirm_leadership is not None:  # a leader always writes, so that a late write of an earlier move fails
            await confirm_leadership()
            if not record.is_readable:  # the shared map has the valid entries, and the leader must start
                log_unreadable_record(record.path, stored.describe_damage(record))
                record = record.discard_unreadable_value()
        elif filled == record.entries:
            return
        await stored.write(record, stored.pack(record, filled))

    layout = declaration.layout
    await stored.visit({layout.locate(""): [], **group_by_record(layout, entries)}, fill, all_shards=True)


def _select_entries(declaration: Declaration[Any], map_entries: MapEntries) -> Entries:
    prefix = get_kept_prefix(declaration)
    entries = {key.removeprefix(prefix): text.encode() for key, text in map_entries.items() if key.startswith(prefix)}
    return {key: value for key, value in entries.items() if declaration.decode(key, value) is not None}


def _merge(declaration: Declaration[Any], stored: Entries, added: Entries) -> Entries:
    return stored | {
        key: declaration.merge_encoded(key, stored.get(key), value) or value for key, value in added.items()
    }


@attrs.frozen(repr=False)
class _KeptContent:
    """A missing or unreadable record is neither in use nor moved, and has only the entries of the batches."""

    entries: MapEntries
    is_in_use: bool = False
    is_moved: bool = False
    unreadable_paths: Sequence[str] = ()


@attrs.frozen(repr=False)
class _KeptRecord:
    """The record, and the batches that take the compromised keys of a full record since format 26.

    A batch is stored before its keys leave the record, and is never changed or deleted.
    """

    _storage: Storage
    _prefix: str
    _confirm_leadership: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint

    async def read(self) -> _KeptContent:
        path = PERSISTED_ENTRIES.build_path(self._prefix)
        stored = await self._storage.get_consistent(path)
        if stored.value and stored.value.get("moved"):
            return _KeptContent({}, is_moved=True)
        entries = _decode_entries(path, stored)
        batched, unreadable_paths = await self._read_batches()
        if stored.value and entries is None:
            unreadable_paths.append(path)
        return _KeptContent(
            {**batched, **(entries or {})}, is_in_use=entries is not None, unreadable_paths=unreadable_paths
        )

    async def write(self, entries: MapEntries, data_format: int) -> None:
        fitting = _truncate_to_record_size(entries)
        if len(fitting) < len(entries) and data_format >= formats.COMPROMISED_KEY_BATCHES:
            entries = await self._move_keys_into_batches(entries)
            fitting = _truncate_to_record_size(entries)
        if len(fitting) < len(entries):
            _log.warning(
                "cluster state (such as order counts and revoked serial numbers) is too large to save completely "
                "while some nodes run an older release. Upgrade all nodes, one at a time",
                stored=len(fitting),
            )
        await self._put(PERSISTED_ENTRIES.build_path(self._prefix), fitting)

    async def mark_as_moved(self) -> None:
        await self._put(PERSISTED_ENTRIES.build_path(self._prefix), {}, moved=True)

    async def _put(self, path: str, entries: MapEntries, **fields: bool) -> None:
        version = (await self._storage.get(path)).version
        await self._confirm_leadership()
        value = {"owner": formats.RECORD_OWNER, "entries": json.dumps(entries), **fields}
        await self._storage.put(path, value, expected=version)

    async def _move_keys_into_batches(self, entries: MapEntries) -> MapEntries:
        """Store as many full batches as possible, and return the entries that are in no batch."""
        batched, _ = await self._read_batches()
        others: dict[str, str] = {}
        batch: dict[str, str] = {}
        for key, text in entries.items():
            if not key.startswith(_COMPROMISED_KEY_PREFIX):
                others[key] = text
            elif batched.get(key, "") < text:
                batch[key] = text
            if len(batch) == _KEYS_PER_BATCH:
                digest = hashlib.sha256(msgspec.json.encode(batch)).hexdigest()
                await self._put(COMPROMISED_KEY_BATCH.build_path(self._prefix, digest), batch)
                batch = {}
        return batch | others

    async def _read_batches(self) -> tuple[MapEntries, list[str]]:
        """Return the entries of all batches, and the paths of the unreadable batches."""
        unreadable_paths: list[str] = []
        batched: dict[str, str] = {}
        for path in await self._storage.list(COMPROMISED_KEY_BATCH.build_path(self._prefix)):
            stored = await self._storage.get(path)
            entries = _decode_entries(path, stored)
            if stored.value and entries is None:
                unreadable_paths.append(path)
            for key, expiry in (entries or {}).items():
                batched[key] = max(expiry, batched.get(key, ""))  # Unix milliseconds all have 13 digits
        return batched, unreadable_paths


def _decode_entries(path: str, stored: VersionedValue) -> MapEntries | None:
    if not stored.value:
        return None
    try:
        return msgspec.json.decode(str(stored.value.get("entries")), type=dict[str, str])
    except ValueError:
        log_unreadable_record(path)
        return None


def _truncate_to_record_size(entries: MapEntries) -> MapEntries:
    """Return the most important entries that fit into one record."""
    ranks = {prefix: rank for rank, prefix in enumerate(_PREFIXES)}
    fitting: dict[str, str] = {}
    size = 0
    for key in sorted(entries, key=lambda key: (ranks.get(key.partition("/")[0] + "/", len(ranks)), key)):
        # The record is JSON inside a JSON string, so each entry is escaped twice.
        size += len(json.dumps(json.dumps([key, entries[key]]))) - len('""')
        if size > _MAX_RECORD_BYTES:
            break
        fitting[key] = entries[key]
    return fitting
