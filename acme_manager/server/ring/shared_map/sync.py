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

from acme_manager.server.ring.shared_map.entries import (
    BUCKET_COUNT,
    BUCKET_SUMS_BYTES,
    MAX_KEY_BYTES,
    ZERO_STAMP,
    SharedMapEntry,
    Stamp,
    compute_entry_fingerprint,
    find_differing_buckets,
    is_member_key,
    key_size_bytes,
)
from acme_manager.server.ring.shared_map.store import ReplicatedMap, is_included_in_digest, is_purged_deletion
from acme_manager.server.ring.types import BadPacket

MAX_BATCH_BYTES = 256 * 1024  # of entries or keys per message: a few milliseconds of work on each side

_Key = Annotated[str, msgspec.Meta(max_length=MAX_KEY_BYTES)]
_Checksum = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
MAX_REQUESTS_PER_SYNC = 20_000  # enough for over a million certificates; bounds a misbehaving peer
MAX_ENTRIES_PER_MESSAGE = 256  # watchers are notified of all of them before another task runs
MAX_DESCRIPTORS_PER_LISTING = 1024  # both sides have to hash each listed entry
_DESCRIPTOR_OVERHEAD_BYTES = 32  # in addition to the key


class SharedMapSummary(msgspec.Struct, frozen=True, array_like=True):
    """A summary of a whole copy in about 30 bytes, for push/pulls and packets (PayloadKind.DIGEST)."""

    root: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    count: Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
    highest: Stamp


class SyncPosition(msgspec.Struct, frozen=True, order=True, array_like=True):
    """How far a comparison has progressed in the order of (bucket, key); everything up to here is done."""

    bucket: Annotated[int, msgspec.Meta(ge=0, le=BUCKET_COUNT)]
    key: _Key


START_POSITION = SyncPosition(0, "")
END_POSITION = SyncPosition(BUCKET_COUNT, "")


class CompareDigestsRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Requests the differences after a position. `digests` holds the initiator's bucket sums."""

    horizon: Stamp
    digests: Annotated[bytes, msgspec.Meta(min_length=BUCKET_SUMS_BYTES, max_length=BUCKET_SUMS_BYTES)]
    after: SyncPosition


class ExchangeEntriesRequest(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Delivers the entries that the responder lacks, and requests the entries that the initiator lacks."""

    horizon: Stamp
    entries: list[SharedMapEntry]
    requested_keys: list[_Key]


class EntryDescriptor(msgspec.Struct, frozen=True, array_like=True):
    """An entry without its value. `checksum` is the low 32 bits of its fingerprint, or None for a tombstone."""

    key: _Key
    stamp: Stamp
    checksum: _Checksum | None


class BucketListingReply(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The responder's entries in the buckets that differ, from the requested position up to `until`.

    If the initiator's bucket is empty, the complete `entries` are sent, otherwise only `descriptors`.
    """

    horizon: Stamp
    differing_buckets: Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, lt=BUCKET_COUNT)]], msgspec.Meta(max_length=BUCKET_COUNT)
    ]
    descriptors: list[EntryDescriptor]
    entries: list[SharedMapEntry]
    until: SyncPosition


class ExchangeEntriesReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The entries for the first `served_count` requested keys. Keys that no longer exist are left out."""

    horizon: Stamp
    entries: list[SharedMapEntry]
    served_count: Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


SyncRequest = CompareDigestsRequest | ExchangeEntriesRequest
SyncReply = BucketListingReply | ExchangeEntriesReply

SUMMARY_DECODER = msgspec.msgpack.Decoder(SharedMapSummary)
REQUEST_DECODER: msgspec.msgpack.Decoder[SyncRequest] = msgspec.msgpack.Decoder(SyncRequest)
REPLY_DECODER: msgspec.msgpack.Decoder[SyncReply] = msgspec.msgpack.Decoder(SyncReply)


def summarize_map(local_map: ReplicatedMap) -> SharedMapSummary:
    """Return the summary to send to peers. A peer needs to sync if the root hash differs from its own."""
    return SharedMapSummary(local_map.compute_root_hash(), len(local_map), local_map.highest_stamp)


# --- the responder


def answer_sync_request(
    local_map: ReplicatedMap, request: SyncRequest, now: float
) -> tuple[SyncReply, list[SharedMapEntry]]:
    """Return the reply and the entries that changed locally. The changes are for watchers, not for gossip."""
    if isinstance(request, CompareDigestsRequest):
        return _list_differing_entries(local_map, request), []
    changes = local_map.merge_entries(request.entries, now, request.horizon)
    return _collect_requested_entries(local_map, request.requested_keys), changes


def _list_differing_entries(local_map: ReplicatedMap, request: CompareDigestsRequest) -> BucketListingReply:
    remaining_bytes = MAX_BATCH_BYTES
    listed_buckets = list[int]()
    descriptors = list[EntryDescriptor]()
    entries = list[SharedMapEntry]()
    for bucket, remote_is_empty in find_differing_buckets(local_map.digest.encode_bucket_sums(), request.digests):
        if bucket < request.after.bucket:
            continue
        listed_buckets.append(bucket)
        reached = max(request.after, SyncPosition(bucket, ""))
        for entry in local_map.list_bucket_entries(bucket):
            position = SyncPosition(bucket, entry.key)
            if position <= reached or (remote_is_empty and not is_included_in_digest(entry)):
                continue
            remaining_bytes -= (
                entry.max_encoded_bytes if remote_is_empty else _DESCRIPTOR_OVERHEAD_BYTES + key_size_bytes(entry.key)
            )
            if (
                remaining_bytes < 0
                or len(descriptors) == MAX_DESCRIPTORS_PER_LISTING
                or len(entries) == MAX_ENTRIES_PER_MESSAGE
            ):
                return BucketListingReply(local_map.horizon, listed_buckets, descriptors, entries, reached)
            if remote_is_empty:
                entries.append(entry)
            else:
                descriptors.append(_build_entry_descriptor(entry))
            reached = position
    return BucketListingReply(local_map.horizon, listed_buckets, descriptors, entries, END_POSITION)


def _build_entry_descriptor(entry: SharedMapEntry) -> EntryDescriptor:
    return EntryDescriptor(
        entry.key, entry.stamp, None if entry.value is None else compute_entry_fingerprint(entry) % 2**32
    )


def _collect_requested_entries(local_map: ReplicatedMap, requested_keys: Sequence[str]) -> ExchangeEntriesReply:
    remaining_bytes = MAX_BATCH_BYTES
    entries = list[SharedMapEntry]()
    for served_count, key in enumerate(requested_keys):
        entry = local_map.get_entry(key)
        if entry is None:
            continue
        remaining_bytes -= entry.max_encoded_bytes
        if remaining_bytes < 0:
            return ExchangeEntriesReply(local_map.horizon, entries, served_count)
        entries.append(entry)
    return ExchangeEntriesReply(local_map.horizon, entries, len(requested_keys))


# --- the initiator


class DeltaSyncInitiator:
    """The initiator's side of one sync. Call `start`, then `handle_reply` until it returns no further request."""

    def __init__(self) -> None:
        self._pending_request: SyncRequest | None = None
        self._request_count = 0
        self._position = START_POSITION
        self._peer_horizon = ZERO_STAMP
        self._verified = False
        self._entries_to_send: deque[SharedMapEntry] = deque()
        self._keys_to_fetch: deque[str] = deque()

    def start(self, local_map: ReplicatedMap) -> SyncRequest:
        """Return the first request."""
        return self._register_pending_request(
            CompareDigestsRequest(local_map.horizon, local_map.digest.encode_bucket_sums(), START_POSITION)
        )

    def handle_reply(
        self, local_map: ReplicatedMap, reply: SyncReply, now: float
    ) -> tuple[SyncRequest | None, list[SharedMapEntry]]:
        """Return the next request (None at the end), and the local changes, which are for watchers, not for gossip.

        Raises BadPacket, which ends the sync, if the reply does not match the request or makes no progress.
        """
        request = self._pending_request
        self._pending_request = None
        if isinstance(request, CompareDigestsRequest) and isinstance(reply, BucketListingReply):
            changes = self._handle_listing_reply(local_map, request, reply, now)
        elif isinstance(request, ExchangeEntriesRequest) and isinstance(reply, ExchangeEntriesReply):
            changes = self._handle_exchange_reply(local_map, request, reply, now)
        else:
            raise BadPacket("a delta sync reply does not match its request")
        return self._build_next_request(local_map), changes

    def _handle_listing_reply(
        self, local_map: ReplicatedMap, request: CompareDigestsRequest, reply: BucketListingReply, now: float
    ) -> list[SharedMapEntry]:
        if reply.until <= request.after:
            raise BadPacket("a delta sync listing makes no progress")
        self._position = reply.until
        self._peer_horizon = reply.horizon
        unchanged = local_map.digest.encode_bucket_sums() == request.digests
        changes = local_map.merge_entries(reply.entries, now, reply.horizon)
        unmerged_entries = [entry for entry in reply.entries if local_map.get_entry(entry.key) is not entry]
        for descriptor in (*reply.descriptors, *map(_build_entry_descriptor, unmerged_entries)):
            self._queue_transfer_of_newer_entry(local_map, descriptor)
        remote_keys = {descriptor.key for descriptor in reply.descriptors} | {entry.key for entry in reply.entries}
        purged_at_peer = list[SharedMapEntry]()
        examined_count = 0
        for bucket in sorted(set(reply.differing_buckets)):
            if examined_count > MAX_DESCRIPTORS_PER_LISTING:  # the peer has far fewer entries: continue in later steps
                self._position = min(self._position, SyncPosition(bucket, ""))
                break
            local_entries = local_map.list_bucket_entries(bucket)
            examined_count += len(local_entries)
            for entry in local_entries:
                covered = request.after < SyncPosition(bucket, entry.key) <= reply.until
                if covered and entry.key not in remote_keys and is_included_in_digest(entry):
                    if is_purged_deletion(
                        entry.key, entry.stamp, lacking_horizon=reply.horizon, holding_horizon=local_map.horizon
                    ):
                        purged_at_peer.append(entry)
                    else:
                        self._entries_to_send.append(entry)
        compared_in_one_step = request.after == START_POSITION and self._position == END_POSITION and unchanged
        if compared_in_one_step and not (reply.entries or self._entries_to_send or self._keys_to_fetch):
            changes += local_map.purge_entries(purged_at_peer)
            local_map.adopt_horizon(reply.horizon)
            return changes
        # Keep tombstones until the horizon that replaces them has been adopted. Until then, a node with a lower horizon
        # could resurrect deleted entries.
        return changes + local_map.purge_entries(entry for entry in purged_at_peer if entry.value is not None)

    def _queue_transfer_of_newer_entry(self, local_map: ReplicatedMap, remote: EntryDescriptor) -> None:
        """Queue a listed key for fetching or sending, depending on the stamps; for both if a stamp was used twice."""
        local = local_map.get_entry(remote.key)
        if local is None:
            is_relevant = remote.checksum is not None or not is_member_key(remote.key)
            if is_relevant and not is_purged_deletion(
                remote.key, remote.stamp, lacking_horizon=local_map.horizon, holding_horizon=self._peer_horizon
            ):
                self._keys_to_fetch.append(remote.key)
        elif _build_entry_descriptor(local) != remote:
            if remote.stamp >= local.stamp:
                self._keys_to_fetch.append(remote.key)
            if remote.stamp <= local.stamp:
                self._entries_to_send.append(local)

    def _handle_exchange_reply(
        self, local_map: ReplicatedMap, request: ExchangeEntriesRequest, reply: ExchangeEntriesReply, now: float
    ) -> list[SharedMapEntry]:
        if not min(1, len(request.requested_keys)) <= reply.served_count <= len(request.requested_keys):
            raise BadPacket(f"a delta sync delivery serves {reply.served_count} of {len(request.requested_keys)} keys")
        for _ in range(reply.served_count):
            self._keys_to_fetch.popleft()
        return local_map.merge_entries(reply.entries, now, reply.horizon)

    def _build_next_request(self, local_map: ReplicatedMap) -> SyncRequest | None:
        if self._entries_to_send or self._keys_to_fetch:
            return self._register_pending_request(
                ExchangeEntriesRequest(
                    local_map.horizon,
                    self._take_batch_to_send(),
                    list(islice(self._keys_to_fetch, MAX_ENTRIES_PER_MESSAGE)),
                )
            )
        if self._position < END_POSITION:
            return self._register_pending_request(
                CompareDigestsRequest(local_map.horizon, local_map.digest.encode_bucket_sums(), self._position)
            )
        if self._peer_horizon > local_map.horizon and not self._verified:
            self._verified = True
            return self.start(local_map)
        return None

    def _take_batch_to_send(self) -> list[SharedMapEntry]:
        remaining_bytes = MAX_BATCH_BYTES
        batch = list[SharedMapEntry]()
        while (
            self._entries_to_send
            and self._entries_to_send[0].max_encoded_bytes <= remaining_bytes
            and len(batch) < MAX_ENTRIES_PER_MESSAGE
        ):
            batch.append(self._entries_to_send.popleft())
            remaining_bytes -= batch[-1].max_encoded_bytes
        return batch

    def _register_pending_request(self, request: SyncRequest) -> SyncRequest:
        self._request_count += 1
        if self._request_count > MAX_REQUESTS_PER_SYNC:
            raise BadPacket(f"a delta sync has not finished after {MAX_REQUESTS_PER_SYNC} requests")
        self._pending_request = request
        return request
