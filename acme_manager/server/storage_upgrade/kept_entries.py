"""Moves the entries of the record `kept-entries`, in which formats below 27 keep several collections together.

Until the record is marked as moved, it has the valid entries, together with two other sources: the batches that took
the compromised keys of a full record, and the values in the access change log. Of the collections' own shards, only
facts count.

The move fills the shards, and then marks the record. Without the mark, as after a crash or the restore of an old
snapshot, the move starts over. The marked record keeps its entries, so that the data's own release can still open a
restored backup. That release drops the mark when it writes the record.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import attrs
import msgspec

from acme_manager.common.errors import StaleVersion, StorageDenied, StorageLoginRefused
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import ACCESS_CHANGES, COMPROMISED_KEY_BATCH, PERSISTED_ENTRIES
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.declaration import Declaration, ShareValues
from acme_manager.server.services.collections.layouts import Entries, group_by_record
from acme_manager.server.services.collections.stored import Record, StoredCollection, log_unreadable_record

_PREFIXES = (  # in the shared map
    "acme-ca-metadata/",
    "acme-pending/",
    "asked/",
    "dns-failure/",
    "dns-order/",
    "dns-test/",
    "get-started/",
    "identity-scan/",
    "leaked/",
    "left-alone/",
    "loss/",
    "ratelimit/",
    "restore-hold/",
    "retired/",
    "revoked-client/",
    "revoked/",
)


class _LoggedChange(msgspec.Struct, frozen=True):
    """A change without paths is that of a kept entry. Its `value` is None after a removal."""

    paths: tuple[str, ...] = ()
    value: bytes | None = None


class _ChangeLog(msgspec.Struct, frozen=True):
    changes: dict[str, _LoggedChange] = {}


@attrs.frozen(kw_only=True, repr=False)
class KeptEntries:
    """What storage holds in the old layout. Entries are indexed by their key in the shared map."""

    version: int  # of the record
    saved: Mapping[str, str] | None = None  # in the record; None if the record is missing, unreadable or moved
    batched: Mapping[str, str] = attrs.field(factory=dict)
    logged: Mapping[str, bytes | None] = attrs.field(factory=dict)
    unreadable_paths: Sequence[str] = ()

    @property
    def is_in_use(self) -> bool:
        """Whether these entries replace the decisions in the shards."""
        return self.saved is not None or bool(self.logged)

    def select(self, declaration: Declaration[Any]) -> Entries:
        """Return the readable entries of a kind, by their key in the collection."""
        prefix = _get_prefix(declaration)
        if not prefix:
            return {}
        texts = [*self.batched.items(), *(self.saved or {}).items()]
        entries: Entries = {}
        for map_key, value in [*((key, text.encode()) for key, text in texts), *self.logged.items()]:
            if not map_key.startswith(prefix):
                continue
            key = map_key.removeprefix(prefix)
            if value is None or declaration.decode(key, value) is None:
                if not declaration.holds_facts:
                    entries.pop(key, None)
            elif declaration.holds_facts:
                entries[key] = declaration.merge_encoded(key, entries.get(key), value) or value
            else:
                entries[key] = value
        return entries


async def read_kept_entries(storage: Storage, prefix: str) -> KeptEntries:
    """Return the entries that have not been moved. Raises the errors of storage."""
    path = PERSISTED_ENTRIES.build_path(prefix)
    record = await storage.get_consistent(path)
    is_moved = bool(record.value and record.value.get("moved"))
    unreadable_paths: list[str] = []

    def decode_entries(record_path: str, value: Mapping[str, Any] | None) -> Mapping[str, str] | None:
        if not value:
            return None
        try:
            return msgspec.json.decode(str(value.get("entries")), type=dict[str, str])
        except ValueError:
            log_unreadable_record(record_path)
            unreadable_paths.append(record_path)
            return None

    batched: dict[str, str] = {}
    for batch_path in await storage.list(COMPROMISED_KEY_BATCH.build_path(prefix)):
        batch = decode_entries(batch_path, (await storage.get(batch_path)).value) or {}
        for key, expiry in batch.items():
            batched[key] = max(expiry, batched.get(key, ""))  # Unix milliseconds all have 13 digits
    if is_moved:  # the batches have only facts, which can be merged again
        return KeptEntries(version=record.version, batched=batched, unreadable_paths=unreadable_paths)
    return KeptEntries(
        version=record.version,
        saved=decode_entries(path, record.value),
        batched=batched,
        logged=await _read_logged_values(storage, prefix),
        unreadable_paths=unreadable_paths,
    )


async def move_kept_entries(
    storage: Storage, prefix: str, declarations: Iterable[Declaration[Any]] | None = None
) -> Sequence[str]:
    """Move the entries into their collections, by default all, and return the paths of the unreadable records.

    A leader and a command may do this at the same time. Raises StaleVersion, Conflict and the errors of storage.
    """
    kept = await read_kept_entries(storage, prefix)
    if not kept.is_in_use and not kept.batched:
        return kept.unreadable_paths
    for declaration in filter(_get_prefix, declarations or list_declarations()):
        if kept.is_in_use or declaration.holds_facts:
            await _fill_shards(storage, prefix, declaration, kept)
    if kept.is_in_use:
        marked = {"owner": RECORD_OWNER, "entries": json.dumps(kept.saved or {}), "moved": True}
        await storage.put(PERSISTED_ENTRIES.build_path(prefix), marked, expected=kept.version)
    return kept.unreadable_paths


async def _read_logged_values(storage: Storage, prefix: str) -> Mapping[str, bytes | None]:
    try:
        stored = await storage.get(ACCESS_CHANGES.build_path(prefix))
        log = msgspec.json.decode(str((stored.value or {}).get("record")), type=_ChangeLog)
    except StorageLoginRefused:
        raise
    except (ValueError, StorageDenied):  # missing, damaged, or never written because the policy lacks the path
        return {}
    return {key: change.value for key, change in log.changes.items() if not change.paths and key.startswith(_PREFIXES)}


async def _fill_shards(storage: Storage, prefix: str, declaration: Declaration[Any], kept: KeptEntries) -> None:
    """Replace the stored entries of a kind, which may be left from an interrupted move. Facts are merged instead."""
    stored = StoredCollection(declaration, storage, prefix)
    entries = kept.select(declaration)
    kept_path = PERSISTED_ENTRIES.build_path(prefix)

    async def fill(record: Record, keys: Sequence[str]) -> None:
        filled = dict(record.entries) if declaration.holds_facts else {}
        for key in keys:
            filled[key] = declaration.merge_encoded(key, filled.get(key), entries[key]) or entries[key]
        if filled == record.entries:
            return
        # Once another process has finished the move, the shard may have newer entries.
        if (await storage.get_consistent(kept_path)).version != kept.version:
            raise StaleVersion(kept_path, kept.version)
        if not record.is_readable:  # the old layout has the valid entries, and the leader must start
            log_unreadable_record(record.path, stored.describe_damage(record))
            record = record.discard_unreadable_value()
        await stored.write(record, stored.pack(record, filled))

    layout = declaration.layout
    await stored.visit({layout.locate(""): [], **group_by_record(layout, entries)}, fill, all_shards=True)


def _get_prefix(declaration: Declaration[Any]) -> str:
    """Return the map prefix of a kind that `kept-entries` has, or else an empty string."""
    sharing = declaration.sharing
    return sharing.prefix if isinstance(sharing, ShareValues) and sharing.prefix in _PREFIXES else ""
