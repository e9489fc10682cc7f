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

from acme_manager.errors import NotLeader
from acme_manager.ring.shared_map.entries import BUCKETS, ZERO, Digest, Entry, Stamp, bucket_of, is_fact
from acme_manager.util.concurrency import included

TOMBSTONE_LIFE = 24 * 3600.0  # how long a node may be down and still learn of deletions
_log = structlog.get_logger(__name__)

Changed = Callable[[str, bytes | None], None]


class ReplicatedMap:
    """One node's copy of the map. `version` grows with every change; `highest_stamp` covers only leaders' writes."""

    def __init__(self) -> None:
        self.version = 0
        self.highest = ZERO
        self.horizon = ZERO
        self.digest = Digest()
        self.sizes = Counter[str]()  # keys with a value, by key kind
        self.deleted = Counter[str]()  # by key kind
        self._buckets: tuple[dict[str, dict[str, Entry]], ...] = tuple({} for _ in range(BUCKETS))  # by kind, then key
        self._gone_facts: dict[str, float] = {}  # time of deletion by member key, oldest first
        self._deletions: dict[str, tuple[int, int, float, str]] = {}  # term, sequence, time and key
        self._size = 0

    def __len__(self) -> int:
        """Return the number of entries, including tombstones."""
        return self._size

    # --- reading

    def get(self, key: str) -> bytes | None:
        """Return a key's value; None if it was deleted or never written."""
        entry = self.entry(key)
        return entry.value if entry else None

    def entry(self, key: str) -> Entry | None:
        """Return a key's entry, which may be a tombstone; None if the key is unknown."""
        entries_of_kind = self._buckets[bucket_of(key)].get(kind_of(key))
        return entries_of_kind.get(key) if entries_of_kind else None

    def items(self, prefix: str = "") -> Iterator[tuple[str, bytes]]:
        """Yield the key and value of all live entries under a prefix, in no particular order.

        Only entries of the prefix's kind are scanned, because most other entries are certificates, which may be very
        numerous. Buckets are read lazily, so that a caller need not process all entries in one step; later buckets may
        change meanwhile.
        """
        prefix_kind = kind_of(prefix) if "/" in prefix else None
        if prefix_kind is not None and not self.sizes[prefix_kind]:
            return
        for bucket in self._buckets:
            groups = bucket.values() if prefix_kind is None else (bucket.get(prefix_kind, {}),)
            yield from [
                (entry.key, entry.value)
                for entries_of_kind in groups
                for entry in entries_of_kind.values()
                if entry.value is not None and entry.key.startswith(prefix)
            ]

    def bucket(self, number: int) -> list[Entry]:
        """Return the entries in one bucket of the digest, sorted by key, including tombstones."""
        entries = {
            key: entry for entries_of_kind in self._buckets[number].values() for key, entry in entries_of_kind.items()
        }
        return [entries[key] for key in sorted(entries)]

    def root(self) -> bytes:
        """Return eight bytes that are equal on nodes with equal copies."""
        return self.digest.root(self.horizon)

    # --- writing

    def next_stamp(self, term: int) -> Stamp:
        """Return the stamp of a leader's next write. Raises NotLeader if a later leader has already written."""
        if term < self.highest.term:
            raise NotLeader(
                "this node is no longer the leader: a newer leader has taken over (election term "
                f"{self.highest.term}, was {term}). Try again in a few seconds"
            )
        return Stamp(term, self.highest.sequence + 1)

    def next_fact_stamp(self, key: str, starts: int) -> Stamp:
        """Return the stamp for a member's next write to one of its own keys.

        The stamp wins over any entry of a previous process, even if the start counter went backwards.
        """
        existing = self.entry(key)
        if existing is None or existing.stamp.term < starts:
            return Stamp(starts, 1)
        return Stamp(existing.stamp.term, existing.stamp.sequence + 1)

    def put(self, key: str, value: bytes | None, stamp: Stamp, now: float) -> Entry:
        """Write a value, or a tombstone if `value` is None, and return the entry to gossip.

        Raises ValueError if the entry exceeds the size limits, or if an existing entry has a newer stamp.
        """
        compact_value = None if value is None else bytes(memoryview(value))  # msgspec over-allocates its results
        entry = Entry(key, stamp, compact_value)
        if not self.merge([entry], now):
            raise ValueError(f"the write to {entry.key!r} is stamped {entry.stamp}, which is older than what is known")
        return entry

    def merge(self, entries: Iterable[Entry], now: float, horizon: Stamp = ZERO) -> list[Entry]:
        """Add and return the entries that are new. The caller notifies watchers, and relays entries from gossip.

        Gossip carries no `sender_horizon`.
        """
        return [entry for entry in entries if self._take(entry, now, horizon)]

    def _take(self, entry: Entry, now: float, horizon: Stamp) -> bool:
        existing = self.entry(entry.key)
        if existing is None:
            if forgotten(entry.key, entry.stamp, here=self.horizon, there=horizon):
                return False
        elif not entry.supersedes(existing):
            return False
        else:
            self._discard(existing)
        self._add(entry, now)
        return True

    def drop(self, entries: Iterable[Entry]) -> list[Entry]:
        """Remove entries without storing tombstones. Return a tombstone, for watchers only, for each removed value."""
        dropped = [entry for entry in entries if self.entry(entry.key) is entry]
        for entry in dropped:
            self._discard(entry)
        return [Entry(entry.key, entry.stamp, None) for entry in dropped if entry.value is not None]

    def _add(self, entry: Entry, now: float) -> None:
        kind = kind_of(entry.key)
        self._buckets[bucket_of(entry.key)].setdefault(kind, {})[entry.key] = entry
        self._size += 1
        self.version += 1
        self._counter(entry)[kind] += 1
        if entry.value is None:
            if is_fact(entry.key):
                self._gone_facts[entry.key] = now
            else:
                self._deletions[entry.key] = (entry.stamp.term, entry.stamp.sequence, now, entry.key)
        if not is_fact(entry.key):
            self.highest = max(self.highest, entry.stamp)
        if counts(entry):
            self.digest.add(entry)

    def _discard(self, entry: Entry) -> None:
        del self._buckets[bucket_of(entry.key)][kind_of(entry.key)][entry.key]
        self._size -= 1
        self.version += 1
        self._counter(entry)[kind_of(entry.key)] -= 1
        if is_fact(entry.key):
            self._gone_facts.pop(entry.key, None)
        else:
            self._deletions.pop(entry.key, None)
        if counts(entry):
            self.digest.discard(entry)

    def _counter(self, entry: Entry) -> Counter[str]:
        return self.deleted if entry.value is None else self.sizes

    # --- forgetting

    def adopt(self, horizon: Stamp) -> None:
        """Adopt the horizon of a node whose copy is equal to this one right now."""
        if horizon > self.horizon:
            self.horizon = horizon
            self.highest = max(self.highest, horizon)
            self.version += 1

    def expire(self, now: float, *, leading: bool, limit: int = 1000) -> int:
        """Purge at most `limit` tombstones that this node has held for a day, and return their number.

        `is_reconciled_leader` means that this node leads and has reconciled its copy with storage in this term. Only
        then does the horizon advance; the other nodes follow as they sync. Tombstones of member keys need no leader.
        """
        cutoff = now - TOMBSTONE_LIFE
        expired_keys = [key for key, deleted_at in self._gone_facts.items() if deleted_at <= cutoff][:limit]
        deletions = self._deletions_until(cutoff, limit - len(expired_keys)) if leading else []
        if deletions and deletions[-1].stamp > self.horizon:
            self.adopt(deletions[-1].stamp)
            expired_keys += [entry.key for entry in deletions]
        self.drop([entry for key in expired_keys if (entry := self.entry(key))])
        return len(expired_keys)

    def _deletions_until(self, since: float, limit: int) -> list[Entry]:
        """Return the leader's tombstones in stamp order, up to the first that is too recent to purge."""
        expired = list(takewhile(lambda tombstone: tombstone[2] <= since, self._deletions.values()))
        first_unexpired = min(islice(self._deletions.values(), len(expired), None), default=(inf,))
        keys = (tombstone[3] for tombstone in nsmallest(limit, expired) if tombstone < first_unexpired)
        return [entry for key in keys if (entry := self.entry(key))]


def kind_of(key: str) -> str:
    """Return the first part of a key, which is its kind in statistics."""
    return key.partition("/")[0]


def counts(entry: Entry) -> bool:
    """Return True except for tombstones of member keys, which each node purges independently."""
    return entry.value is not None or not is_fact(entry.key)


def forgotten(key: str, stamp: Stamp, *, here: Stamp, there: Stamp) -> bool:
    """Return True if a node lacks an entry because it was deleted and purged, rather than not yet received.

    `lacking_horizon` belongs to the node that lacks the entry, `holding_horizon` to the node that has it.
    """
    return not is_fact(key) and there < here and stamp <= here


class Watchers:
    """Callbacks by prefix, called one after the other, before the code that made the change continues."""

    def __init__(self) -> None:
        self._watchers = defaultdict[str, list[tuple[str, Changed]]](list)  # by the key kind of the prefix

    @contextmanager
    def watch(self, prefix: str, changed: Changed, present: Iterable[tuple[str, bytes]]) -> Iterator[None]:
        """Register a callback for the duration of a block, and call it immediately for the `existing_items`."""
        with included((prefix, changed), self._watchers[kind_of(prefix)]):
            for key, value in present:
                changed(key, value)
            yield

    def tell(self, changes: Iterable[tuple[str, bytes | None]]) -> None:
        """Notify the watchers of changed values. A watcher's exception is logged, and the others are still notified."""
        for key, value in changes:
            for callback in [callback for prefix, callback in self._watchers[kind_of(key)] if key.startswith(prefix)]:
                self._tell(callback, key, value)

    def _tell(self, changed: Changed, key: str, value: bytes | None) -> None:
        try:
            changed(key, value)
        except Exception:  # noqa: BLE001 one faulty watcher must not stop the others
            _log.exception(
                "internal error while processing a change of the cluster state. Please report this as a bug", key=key
            )
