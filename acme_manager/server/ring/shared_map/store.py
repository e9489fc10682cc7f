"""The replicated map: each node's copy of the shared state. Performs no I/O.

For each key, the entry with the highest stamp wins. So copies that have received the same entries are equal, regardless
of order and duplicates. A deletion leaves a tombstone, which wins over earlier values.

Tombstones can't be kept forever, and without its tombstone a deleted entry looks new. So the leader periodically
advances the `horizon`: the stamp up to which tombstones are purged, because the newest of them is a day old. For every
stamp up to the horizon, a missing key means "deleted, or never written". A node adopts a horizon only while its copy
equals the copy of a node that has that horizon (see sync.py). So everything below a node's horizon is complete, and an
unknown entry from that range is accepted only from a node whose horizon is at least as high. A node that was down for
longer than tombstones last has a lower horizon: it can't resurrect deleted entries, and drops them when it syncs.
Entries below the horizon that only this node had are dropped as well. Entries that matter are also in storage, and the
leader's reconciliation restores them from there.

Member keys (see entries.py) have no horizon. Each node purges their tombstones independently, and those tombstones are
not part of the digest. A resurrected member key belongs to a member that is gone, which readers see from membership.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from heapq import nsmallest
from itertools import islice, takewhile
from math import inf

import structlog

from acme_manager.common.errors import NotLeader
from acme_manager.common.util.concurrency import temporarily_append
from acme_manager.server.ring.shared_map.entries import (
    BUCKET_COUNT,
    ZERO_STAMP,
    SharedMapDigest,
    SharedMapEntry,
    Stamp,
    hash_key_to_bucket,
    is_member_key,
)

TOMBSTONE_TTL_SECONDS = 24 * 3600.0  # how long a node may be down and still learn of deletions
_log = structlog.get_logger(__name__)

MapChangeCallback = Callable[[str, bytes | None], None]


class ReplicatedMap:
    """One node's copy of the map. `version` grows with every change; `highest_stamp` covers only leaders' writes."""

    def __init__(self) -> None:
        self.version = 0
        self.highest_stamp = ZERO_STAMP
        self.horizon = ZERO_STAMP
        self.digest = SharedMapDigest()
        self.value_counts = Counter[str]()  # keys with a value, by key kind
        self.tombstone_counts = Counter[str]()  # by key kind
        # Entries are grouped by kind, then key.
        self._buckets: tuple[dict[str, dict[str, SharedMapEntry]], ...] = tuple({} for _ in range(BUCKET_COUNT))
        self._member_tombstones: dict[str, float] = {}  # time of deletion by member key, oldest first
        self._leader_tombstones: dict[str, tuple[int, int, float, str]] = {}  # term, sequence, time and key
        self._size = 0

    def __len__(self) -> int:
        """Return the number of entries, including tombstones."""
        return self._size

    # --- reading

    def get(self, key: str) -> bytes | None:
        """Return a key's value; None if it was deleted or never written."""
        entry = self.get_entry(key)
        return entry.value if entry else None

    def get_entry(self, key: str) -> SharedMapEntry | None:
        """Return a key's entry, which may be a tombstone; None if the key is unknown."""
        entries_of_kind = self._buckets[hash_key_to_bucket(key)].get(get_key_kind(key))
        return entries_of_kind.get(key) if entries_of_kind else None

    def items(self, prefix: str = "") -> Iterator[tuple[str, bytes]]:
        """Yield the key and value of all live entries under a prefix, in no particular order.

        Only entries of the prefix's kind are scanned, because most other entries are certificates, which may be very
        numerous. Buckets are read lazily, so that a caller need not process all entries in one step; later buckets may
        change meanwhile.
        """
        prefix_kind = get_key_kind(prefix) if "/" in prefix else None
        if prefix_kind is not None and not self.value_counts[prefix_kind]:
            return
        for bucket in self._buckets:
            if prefix_kind is not None and prefix_kind not in bucket:
                continue
            groups = bucket.values() if prefix_kind is None else (bucket[prefix_kind],)
            yield from [
                (entry.key, entry.value)
                for entries_of_kind in groups
                for entry in entries_of_kind.values()
                if entry.value is not None and entry.key.startswith(prefix)
            ]

    def list_bucket_entries(self, bucket_index: int) -> list[SharedMapEntry]:
        """Return the entries in one bucket of the digest, sorted by key, including tombstones."""
        entries = {
            key: entry
            for entries_of_kind in self._buckets[bucket_index].values()
            for key, entry in entries_of_kind.items()
        }
        return [entries[key] for key in sorted(entries)]

    def compute_root_hash(self) -> bytes:
        """Return eight bytes that are equal on nodes with equal copies."""
        return self.digest.compute_root_hash(self.horizon)

    # --- writing

    def next_leader_stamp(self, term: int) -> Stamp:
        """Return the stamp of a leader's next write. Raises NotLeader if a later leader has already written."""
        if term < self.highest_stamp.term:
            raise NotLeader(
                "this node is no longer the leader: a newer leader has taken over (election term "
                f"{self.highest_stamp.term}, was {term}). Try again in a few seconds"
            )
        return Stamp(term, self.highest_stamp.sequence + 1)

    def next_member_stamp(self, key: str, start_counter: int) -> Stamp:
        """Return the stamp for a member's next write to one of its own keys.

        The stamp wins over any entry of a previous process, even if the start counter went backwards.
        """
        existing = self.get_entry(key)
        if existing is None or existing.stamp.term < start_counter:
            return Stamp(start_counter, 1)
        return Stamp(existing.stamp.term, existing.stamp.sequence + 1)

    def put(self, key: str, value: bytes | None, stamp: Stamp, now: float) -> SharedMapEntry:
        """Write a value, or a tombstone if `value` is None, and return the entry to gossip.

        Raises ValueError if the entry exceeds the size limits, or if an existing entry has a newer stamp.
        """
        compact_value = None if value is None else bytes(memoryview(value))  # msgspec over-allocates its results
        entry = SharedMapEntry(key, stamp, compact_value)
        if not self.merge_entries([entry], now):
            raise ValueError(f"the write to {entry.key!r} is stamped {entry.stamp}, which is older than what is known")
        return entry

    def merge_entries(
        self, entries: Iterable[SharedMapEntry], now: float, sender_horizon: Stamp = ZERO_STAMP
    ) -> list[SharedMapEntry]:
        """Add and return the entries that are new. The caller notifies watchers, and relays entries from gossip.

        Gossip carries no `sender_horizon`.
        """
        return [entry for entry in entries if self._merge_entry_if_newer(entry, now, sender_horizon)]

    def _merge_entry_if_newer(self, entry: SharedMapEntry, now: float, sender_horizon: Stamp) -> bool:
        existing = self.get_entry(entry.key)
        if existing is None:
            if is_purged_deletion(entry.key, entry.stamp, lacking_horizon=self.horizon, holding_horizon=sender_horizon):
                return False
        elif not entry.supersedes(existing):
            return False
        else:
            self._remove_entry(existing)
        self._insert_entry(entry, now)
        return True

    def purge_entries(self, entries: Iterable[SharedMapEntry]) -> list[SharedMapEntry]:
        """Remove entries without storing tombstones. Return a tombstone, for watchers only, for each removed value."""
        dropped = [entry for entry in entries if self.get_entry(entry.key) is entry]
        for entry in dropped:
            self._remove_entry(entry)
        return [SharedMapEntry(entry.key, entry.stamp, None) for entry in dropped if entry.value is not None]

    def _insert_entry(self, entry: SharedMapEntry, now: float) -> None:
        kind = get_key_kind(entry.key)
        self._buckets[hash_key_to_bucket(entry.key)].setdefault(kind, {})[entry.key] = entry
        self._size += 1
        self.version += 1
        self._select_value_or_tombstone_counter(entry)[kind] += 1
        if entry.value is None:
            if is_member_key(entry.key):
                self._member_tombstones[entry.key] = now
            else:
                self._leader_tombstones[entry.key] = (entry.stamp.term, entry.stamp.sequence, now, entry.key)
        if not is_member_key(entry.key):
            self.highest_stamp = max(self.highest_stamp, entry.stamp)
        if is_included_in_digest(entry):
            self.digest.add(entry)

    def _remove_entry(self, entry: SharedMapEntry) -> None:
        del self._buckets[hash_key_to_bucket(entry.key)][get_key_kind(entry.key)][entry.key]
        self._size -= 1
        self.version += 1
        self._select_value_or_tombstone_counter(entry)[get_key_kind(entry.key)] -= 1
        if is_member_key(entry.key):
            self._member_tombstones.pop(entry.key, None)
        else:
            self._leader_tombstones.pop(entry.key, None)
        if is_included_in_digest(entry):
            self.digest.discard(entry)

    def _select_value_or_tombstone_counter(self, entry: SharedMapEntry) -> Counter[str]:
        return self.tombstone_counts if entry.value is None else self.value_counts

    # --- forgetting

    def adopt_horizon(self, horizon: Stamp) -> None:
        """Adopt the horizon of a node whose copy is equal to this one right now."""
        if horizon > self.horizon:
            self.horizon = horizon
            self.highest_stamp = max(self.highest_stamp, horizon)
            self.version += 1

    def purge_expired_tombstones(self, now: float, *, is_reconciled_leader: bool, limit: int = 1000) -> int:
        """Purge at most `limit` tombstones that this node has held for a day, and return their number.

        `is_reconciled_leader` means that this node leads and has reconciled its copy with storage in this term. Only
        then does the horizon advance; the other nodes follow as they sync. Tombstones of member keys need no leader.
        """
        cutoff = now - TOMBSTONE_TTL_SECONDS
        expired_keys = [key for key, deleted_at in self._member_tombstones.items() if deleted_at <= cutoff][:limit]
        deletions = (
            self._list_expired_leader_tombstones(cutoff, limit - len(expired_keys)) if is_reconciled_leader else []
        )
        if deletions and deletions[-1].stamp > self.horizon:
            self.adopt_horizon(deletions[-1].stamp)
            expired_keys += [entry.key for entry in deletions]
        self.purge_entries([entry for key in expired_keys if (entry := self.get_entry(key))])
        return len(expired_keys)

    def _list_expired_leader_tombstones(self, cutoff: float, limit: int) -> list[SharedMapEntry]:
        """Return the leader's tombstones in stamp order, up to the first that is too recent to purge."""
        expired = list(takewhile(lambda tombstone: tombstone[2] <= cutoff, self._leader_tombstones.values()))
        first_unexpired = min(islice(self._leader_tombstones.values(), len(expired), None), default=(inf,))
        keys = (tombstone[3] for tombstone in nsmallest(limit, expired) if tombstone < first_unexpired)
        return [entry for key in keys if (entry := self.get_entry(key))]


def get_key_kind(key: str) -> str:
    """Return the first part of a key, which is its kind in statistics."""
    return key.partition("/")[0]


def is_included_in_digest(entry: SharedMapEntry) -> bool:
    """Return True except for tombstones of member keys, which each node purges independently."""
    return entry.value is not None or not is_member_key(entry.key)


def is_purged_deletion(key: str, stamp: Stamp, *, lacking_horizon: Stamp, holding_horizon: Stamp) -> bool:
    """Return True if a node lacks an entry because it was deleted and purged, rather than not yet received.

    `lacking_horizon` belongs to the node that lacks the entry, `holding_horizon` to the node that has it.
    """
    return not is_member_key(key) and holding_horizon < lacking_horizon and stamp <= lacking_horizon


class PrefixWatchers:
    """Callbacks by prefix, called one after the other, before the code that made the change continues."""

    def __init__(self) -> None:
        self._watchers = defaultdict[str, list[tuple[str, MapChangeCallback]]](list)  # by the key kind of the prefix

    @contextmanager
    def watch(
        self, prefix: str, callback: MapChangeCallback, existing_items: Iterable[tuple[str, bytes]]
    ) -> Iterator[None]:
        """Register a callback for the duration of a block, and call it immediately for the `existing_items`."""
        with temporarily_append((prefix, callback), self._watchers[get_key_kind(prefix)]):
            for key, value in existing_items:
                callback(key, value)
            yield

    def notify(self, changes: Iterable[tuple[str, bytes | None]]) -> None:
        """Notify the watchers of changed values. A watcher's exception is logged, and the others are still notified."""
        for key, value in changes:
            for callback in [
                callback for prefix, callback in self._watchers[get_key_kind(key)] if key.startswith(prefix)
            ]:
                self._call_watcher_and_log_errors(callback, key, value)

    def _call_watcher_and_log_errors(self, callback: MapChangeCallback, key: str, value: bytes | None) -> None:
        try:
            callback(key, value)
        except Exception:  # noqa: BLE001 one faulty watcher must not stop the others
            _log.exception(
                "internal error while processing a change of the cluster state. Please report this as a bug", key=key
            )
