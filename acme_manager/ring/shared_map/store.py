"""The replicated map: every node's copy of the shared state, as a pure core.

For each key, the entry with the highest stamp wins. So copies that have received the same entries are equal, in
whatever order and however often those arrived. A deletion leaves a tombstone, which wins over earlier values.

Tombstones can't be kept forever, and once they are gone, an old entry looks like a new one. So the leader advances the
`horizon` now and then: the stamp up to which deletions are forgotten, because the last of them is a day old. From then
on, a missing key means "deleted, or never written" for every stamp up to the horizon. A node adopts a horizon only at
the moment when its copy is equal to that of a node that has it (see sync.py). So everything below a node's horizon is
complete, and an unknown entry from there is accepted only from a node whose horizon is at least as high. A node that
was away for longer than tombstones last has a lower horizon: it can't bring back what was deleted meanwhile, and drops
it when it syncs. Entries below the horizon that only this node had are dropped as well; if they matter they are in
storage, and the leader's reconciliation restores them from there.

Facts about members (see entries.py) have no horizon. Each node forgets their tombstones on its own, and they are not
part of the digest. A fact that comes back is about a member that is gone, which readers see from membership.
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

TOMBSTONE_LIFE = 24 * 3600.0  # seconds; how long a node may be away and still learn what was deleted
_log = structlog.get_logger(__name__)

Changed = Callable[[str, bytes | None], None]


class ReplicatedMap:
    """One node's copy. `version` grows with every change; `highest` is the highest stamp seen of any leader's write."""

    def __init__(self) -> None:
        self.version = 0
        self.highest = ZERO
        self.horizon = ZERO
        self.digest = Digest()
        self.sizes = Counter[str]()  # keys with a value, by kind_of
        self.deleted = Counter[str]()  # tombstones, likewise
        self._buckets: tuple[dict[str, dict[str, Entry]], ...] = tuple({} for _ in range(BUCKETS))  # by kind_of and key
        self._gone_facts: dict[str, float] = {}  # when each tombstone of a fact was added, the oldest first
        self._deletions: dict[str, tuple[int, int, float, str]] = {}  # the leader's likewise: stamp, time and key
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
        kind = self._buckets[bucket_of(key)].get(kind_of(key))
        return kind.get(key) if kind else None

    def items(self, prefix: str = "") -> Iterator[tuple[str, bytes]]:
        """Yield all keys under a prefix that have a value, with their values, in no particular order.

        Only looks at entries of the prefix's kind: most others are certificates, of which there may be very many. So
        that nobody has to go through all of them at once, each bucket is read at its turn, and may change before.
        """
        whole = kind_of(prefix) if "/" in prefix else None
        for bucket in self._buckets if whole is None or self.sizes[whole] else ():
            yield from [
                (entry.key, entry.value)
                for kind in (bucket.values() if whole is None else (bucket.get(whole, {}),))
                for entry in kind.values()
                if entry.value is not None and entry.key.startswith(prefix)
            ]

    def bucket(self, number: int) -> list[Entry]:
        """Return the entries in one bucket of the digest, sorted by key, including tombstones."""
        bucket = {key: entry for kind in self._buckets[number].values() for key, entry in kind.items()}
        return [bucket[key] for key in sorted(bucket)]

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
        """Return the stamp of a member's next write to one of its own keys, given its counter of starts.

        It wins over anything left from a previous process, even if the counter went backwards.
        """
        known = self.entry(key)
        if known is None or known.stamp.term < starts:
            return Stamp(starts, 1)
        return Stamp(known.stamp.term, known.stamp.sequence + 1)

    def put(self, key: str, value: bytes | None, stamp: Stamp, now: float) -> Entry:
        """Write a value, or delete a key, known or not, if that is None; and return the entry to gossip.

        Raises ValueError beyond the limits, or if the stamp loses.
        """
        exact = None if value is None else bytes(memoryview(value))  # msgspec leaves a part of what it allocates unused
        entry = Entry(key, stamp, exact)
        if not self.merge([entry], now):
            raise ValueError(f"the write to {entry.key!r} is stamped {entry.stamp}, which is older than what is known")
        return entry

    def merge(self, entries: Iterable[Entry], now: float, horizon: Stamp = ZERO) -> list[Entry]:
        """Add the entries that are new, and return them: for watchers, and to pass on if they came by gossip.

        `horizon`: that of the node that sent them; gossip has none.
        """
        return [entry for entry in entries if self._take(entry, now, horizon)]

    def _take(self, entry: Entry, now: float, horizon: Stamp) -> bool:
        known = self.entry(entry.key)
        if known is None:
            if forgotten(entry.key, entry.stamp, here=self.horizon, there=horizon):
                return False
        elif not entry.supersedes(known):
            return False
        else:
            self._discard(known)
        self._add(entry, now)
        return True

    def drop(self, entries: Iterable[Entry]) -> list[Entry]:
        """Remove entries without a trace. Return a tombstone, for watchers only, for each that had a value."""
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
        (self._gone_facts if is_fact(entry.key) else self._deletions).pop(entry.key, None)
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
        """Forget tombstones that are a day old here, at most `limit`, and return how many.

        `leading`: this node leads, and has reconciled its copy with storage in this term. Then the horizon advances,
        and the other nodes follow as they sync. Tombstones of facts don't need a leader.
        """
        since = now - TOMBSTONE_LIFE
        expired = [key for key, at in self._gone_facts.items() if at <= since][:limit]
        deletions = self._deletions_until(since, limit - len(expired)) if leading else []
        if deletions and deletions[-1].stamp > self.horizon:
            self.adopt(deletions[-1].stamp)
            expired += [entry.key for entry in deletions]
        self.drop([entry for key in expired if (entry := self.entry(key))])
        return len(expired)

    def _deletions_until(self, since: float, limit: int) -> list[Entry]:
        """Return the leader's deletions in order, up to the first that is too recent to forget."""
        old = list(takewhile(lambda one: one[2] <= since, self._deletions.values()))
        young = min(islice(self._deletions.values(), len(old), None), default=(inf,))
        keys = (one[3] for one in nsmallest(limit, old) if one < young)
        return [entry for key in keys if (entry := self.entry(key))]


def kind_of(key: str) -> str:
    """Return the first part of a key, which is its kind in statistics."""
    return key.partition("/")[0]


def counts(entry: Entry) -> bool:
    """Return whether an entry is in the digest: all but tombstones of facts, which each node forgets on its own."""
    return entry.value is not None or not is_fact(entry.key)


def forgotten(key: str, stamp: Stamp, *, here: Stamp, there: Stamp) -> bool:
    """Return whether an entry that one node has and another lacks was deleted there, rather than not yet received.

    `here`: horizon of the node that lacks it; `there`: horizon of the node that has it.
    """
    return not is_fact(key) and there < here and stamp <= here


class Watchers:
    """Callbacks by prefix, called one after the other, before the code that made the change continues."""

    def __init__(self) -> None:
        self._watchers = defaultdict[str, list[tuple[str, Changed]]](list)  # by kind_of, which is in each prefix

    @contextmanager
    def watch(self, prefix: str, changed: Changed, present: Iterable[tuple[str, bytes]]) -> Iterator[None]:
        """Register a callback for the duration of a block. It is called at once for the `present` entries."""
        with included((prefix, changed), self._watchers[kind_of(prefix)]):
            for key, value in present:
                changed(key, value)
            yield

    def tell(self, changes: Iterable[tuple[str, bytes | None]]) -> None:
        """Notify watchers of new values. One that raises has a bug; the others are notified all the same."""
        for key, value in changes:
            for changed in [changed for prefix, changed in self._watchers[kind_of(key)] if key.startswith(prefix)]:
                self._tell(changed, key, value)

    def _tell(self, changed: Changed, key: str, value: bytes | None) -> None:
        try:
            changed(key, value)
        except Exception:  # noqa: BLE001 see above
            _log.exception(
                "internal error while processing a change of the cluster state. Please report this as a bug", key=key
            )
