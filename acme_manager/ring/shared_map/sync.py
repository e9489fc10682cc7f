"""Delta sync: two nodes make their copies equal by sending only the differences, in bounded requests and replies.

    initiator                                               responder
    CompareDigestsRequest(2 KiB of digests, position)  ->
                                                       <-   BucketListingReply(keys and stamps that may differ)
    ExchangeEntriesRequest(entries, requested keys)    ->
                                                       <-   ExchangeEntriesReply(requested entries)
    ... until the listing is processed, then the next comparison starts where the listing ended

The responder keeps no state between requests, and both copies may change at any time: the next sync finds whatever one
step misses. Aborting a sync loses nothing. When the summaries of two nodes differ, the sync is started by the node that
started the push/pull, or that received the summary in a packet. Only the initiator adopts a higher horizon, so each
node must periodically be the initiator.

A message is its PayloadKind byte, then a msgpack array `[type, field, ...]`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Annotated

import msgspec

from acme_manager.ring.shared_map.entries import (
    BUCKETS,
    MAX_KEY,
    SIZE,
    ZERO,
    Entry,
    Stamp,
    differing,
    fingerprint,
    is_fact,
    key_size,
)
from acme_manager.ring.shared_map.store import ReplicatedMap, counts, forgotten
from acme_manager.ring.types import BadPacket

BATCH = 256 * 1024  # of entries or keys per message: a few milliseconds of work on each side

_Key = Annotated[str, msgspec.Meta(max_length=MAX_KEY)]
_Check = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
MAX_REQUESTS = 20_000  # enough for over a million certificates; bounds a misbehaving peer
MAX_ENTRIES = 256  # watchers are notified of all of them before another task runs
MAX_KNOWN = 1024  # both sides have to hash each listed entry
_KNOWN_OVERHEAD = 32  # in addition to the key


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """A summary of a whole copy in about 30 bytes, for push/pulls and packets (PayloadKind.DIGEST)."""

    root: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    count: Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
    highest: Stamp


class Position(msgspec.Struct, frozen=True, order=True, array_like=True):
    """How far a comparison has progressed in the order of (bucket, key); everything up to here is done."""

    bucket: Annotated[int, msgspec.Meta(ge=0, le=BUCKETS)]
    key: _Key


START = Position(0, "")
END = Position(BUCKETS, "")


class Compare(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Requests the differences after a position. `digests` holds the initiator's bucket sums."""

    horizon: Stamp
    digests: Annotated[bytes, msgspec.Meta(min_length=SIZE, max_length=SIZE)]
    after: Position


class Exchange(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Delivers the entries that the responder lacks, and requests the entries that the initiator lacks."""

    horizon: Stamp
    entries: list[Entry]
    wanted: list[_Key]


class Known(msgspec.Struct, frozen=True, array_like=True):
    """An entry without its value. `checksum` is the low 32 bits of its fingerprint, or None for a tombstone."""

    key: _Key
    stamp: Stamp
    check: _Check | None


class BucketEntries(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The responder's entries in the buckets that differ, from the requested position up to `until`.

    If the initiator's bucket is empty, the complete `entries` are sent, otherwise only `descriptors`.
    """

    horizon: Stamp
    differing: Annotated[list[Annotated[int, msgspec.Meta(ge=0, lt=BUCKETS)]], msgspec.Meta(max_length=BUCKETS)]
    known: list[Known]
    entries: list[Entry]
    until: Position


class SentEntries(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The entries for the first `served_count` requested keys. Keys that no longer exist are left out."""

    horizon: Stamp
    entries: list[Entry]
    served: Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


Request = Compare | Exchange
Reply = BucketEntries | SentEntries

SUMMARY = msgspec.msgpack.Decoder(Summary)
REQUEST: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
REPLY: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


def summary(copy: ReplicatedMap) -> Summary:
    """Return the summary to send to peers. A peer needs to sync if the root hash differs from its own."""
    return Summary(copy.root(), len(copy), copy.highest)


# --- the responder


def answer(copy: ReplicatedMap, request: Request, now: float) -> tuple[Reply, list[Entry]]:
    """Return the reply and the entries that changed locally. The changes are for watchers, not for gossip."""
    if isinstance(request, Compare):
        return _list(copy, request), []
    changes = copy.merge(request.entries, now, request.horizon)
    return _deliver(copy, request.wanted), changes


def _list(copy: ReplicatedMap, request: Compare) -> BucketEntries:
    remaining_bytes = BATCH
    listed_buckets = list[int]()
    descriptors = list[Known]()
    entries = list[Entry]()
    for bucket, remote_is_empty in differing(copy.digest.buckets(), request.digests):
        if bucket < request.after.bucket:
            continue
        listed_buckets.append(bucket)
        reached = max(request.after, Position(bucket, ""))
        for entry in copy.bucket(bucket):
            position = Position(bucket, entry.key)
            if position <= reached or (remote_is_empty and not counts(entry)):
                continue
            remaining_bytes -= entry.size if remote_is_empty else _KNOWN_OVERHEAD + key_size(entry.key)
            if remaining_bytes < 0 or len(descriptors) == MAX_KNOWN or len(entries) == MAX_ENTRIES:
                return BucketEntries(copy.horizon, listed_buckets, descriptors, entries, reached)
            if remote_is_empty:
                entries.append(entry)
            else:
                descriptors.append(_known(entry))
            reached = position
    return BucketEntries(copy.horizon, listed_buckets, descriptors, entries, END)


def _known(entry: Entry) -> Known:
    return Known(entry.key, entry.stamp, None if entry.value is None else fingerprint(entry) % 2**32)


def _deliver(copy: ReplicatedMap, wanted: Sequence[str]) -> SentEntries:
    remaining_bytes = BATCH
    entries = list[Entry]()
    for served_count, key in enumerate(wanted):
        entry = copy.entry(key)
        if entry is None:
            continue
        remaining_bytes -= entry.size
        if remaining_bytes < 0:
            return SentEntries(copy.horizon, entries, served_count)
        entries.append(entry)
    return SentEntries(copy.horizon, entries, len(wanted))


# --- the initiator


class Sync:
    """The initiator's side of one sync. Call `start`, then `handle_reply` until it returns no further request."""

    def __init__(self) -> None:
        self._asked: Request | None = None
        self._requests = 0
        self._position = START
        self._horizon = ZERO
        self._verified = False
        self._lacking: deque[Entry] = deque()
        self._wanted: deque[str] = deque()

    def start(self, copy: ReplicatedMap) -> Request:
        """Return the first request."""
        return self._ask(Compare(copy.horizon, copy.digest.buckets(), START))

    def receive(self, copy: ReplicatedMap, reply: Reply, now: float) -> tuple[Request | None, list[Entry]]:
        """Return the next request (None at the end), and the local changes, which are for watchers, not for gossip.

        Raises BadPacket, which ends the sync, if the reply does not match the request or makes no progress.
        """
        request = self._asked
        self._asked = None
        if isinstance(request, Compare) and isinstance(reply, BucketEntries):
            changes = self._listed(copy, request, reply, now)
        elif isinstance(request, Exchange) and isinstance(reply, SentEntries):
            changes = self._delivered(copy, request, reply, now)
        else:
            raise BadPacket("a delta sync reply does not match its request")
        return self._next(copy), changes

    def _listed(self, copy: ReplicatedMap, asked: Compare, reply: BucketEntries, now: float) -> list[Entry]:
        if reply.until <= asked.after:
            raise BadPacket("a delta sync listing makes no progress")
        self._position = reply.until
        self._horizon = reply.horizon
        unchanged = copy.digest.buckets() == asked.digests
        changes = copy.merge(reply.entries, now, reply.horizon)
        unmerged_entries = [entry for entry in reply.entries if copy.entry(entry.key) is not entry]
        for descriptor in (*reply.known, *map(_known, unmerged_entries)):
            self._weigh(copy, descriptor)
        remote_keys = {descriptor.key for descriptor in reply.known} | {entry.key for entry in reply.entries}
        purged_at_peer = list[Entry]()
        examined_count = 0
        for bucket in sorted(set(reply.differing)):
            if examined_count > MAX_KNOWN:  # the peer has far fewer entries: continue in later steps
                self._position = min(self._position, Position(bucket, ""))
                break
            local_entries = copy.bucket(bucket)
            examined_count += len(local_entries)
            for entry in local_entries:
                covered = asked.after < Position(bucket, entry.key) <= reply.until
                if covered and entry.key not in remote_keys and counts(entry):
                    if forgotten(entry.key, entry.stamp, here=reply.horizon, there=copy.horizon):
                        purged_at_peer.append(entry)
                    else:
                        self._lacking.append(entry)
        compared_in_one_step = asked.after == START and self._position == END and unchanged
        if compared_in_one_step and not (reply.entries or self._lacking or self._wanted):
            changes += copy.drop(purged_at_peer)
            copy.adopt(reply.horizon)
            return changes
        # Keep tombstones until the horizon that replaces them has been adopted. Until then, a node with a lower horizon
        # could resurrect deleted entries.
        return changes + copy.drop(entry for entry in purged_at_peer if entry.value is not None)

    def _weigh(self, copy: ReplicatedMap, theirs: Known) -> None:
        """Queue a listed key for fetching or sending, depending on the stamps; for both if a stamp was used twice."""
        local = copy.entry(theirs.key)
        if local is None:
            is_relevant = theirs.check is not None or not is_fact(theirs.key)
            if is_relevant and not forgotten(theirs.key, theirs.stamp, here=copy.horizon, there=self._horizon):
                self._wanted.append(theirs.key)
        elif _known(local) != theirs:
            if theirs.stamp >= local.stamp:
                self._wanted.append(theirs.key)
            if theirs.stamp <= local.stamp:
                self._lacking.append(local)

    def _delivered(self, copy: ReplicatedMap, asked: Exchange, reply: SentEntries, now: float) -> list[Entry]:
        if not min(1, len(asked.wanted)) <= reply.served <= len(asked.wanted):
            raise BadPacket(f"a delta sync delivery serves {reply.served} of {len(asked.wanted)} keys")
        for _ in range(reply.served):
            self._wanted.popleft()
        return copy.merge(reply.entries, now, reply.horizon)

    def _next(self, copy: ReplicatedMap) -> Request | None:
        if self._lacking or self._wanted:
            return self._ask(Exchange(copy.horizon, self._take_lacking(), list(islice(self._wanted, MAX_ENTRIES))))
        if self._position < END:
            return self._ask(Compare(copy.horizon, copy.digest.buckets(), self._position))
        if self._horizon > copy.horizon and not self._verified:
            self._verified = True
            return self.start(copy)
        return None

    def _take_lacking(self) -> list[Entry]:
        remaining_bytes = BATCH
        batch = list[Entry]()
        while self._lacking and self._lacking[0].size <= remaining_bytes and len(batch) < MAX_ENTRIES:
            batch.append(self._lacking.popleft())
            remaining_bytes -= batch[-1].size
        return batch

    def _ask(self, request: Request) -> Request:
        self._requests += 1
        if self._requests > MAX_REQUESTS:
            raise BadPacket(f"a delta sync has not finished after {MAX_REQUESTS} requests")
        self._asked = request
        return request
