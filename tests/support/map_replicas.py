"""Replicas of the shared map, and syncs between them with real message encoding."""

from __future__ import annotations

import attrs

from acme_manager.server.ring.shared_map.entries import (
    ZERO_STAMP,
    SharedMapEntry,
    encode_map_message,
    parse_map_message_untrusted,
)
from acme_manager.server.ring.shared_map.store import ReplicatedMap
from acme_manager.server.ring.shared_map.sync import (
    REPLY_DECODER,
    REQUEST_DECODER,
    DeltaSyncInitiator,
    SyncRequest,
    answer_sync_request,
)


@attrs.define
class Traffic:
    """The cost and effect of a sync. `moved` and `largest` count bytes of message bodies, in both directions."""

    moved: int = 0
    largest: int = 0
    requests: int = 0
    here: list[SharedMapEntry] = attrs.field(factory=list)
    there: list[SharedMapEntry] = attrs.field(factory=list)

    def count(self, body: bytes) -> bytes:
        self.moved += len(body)
        self.largest = max(self.largest, len(body))
        return body


def sync(initiator: ReplicatedMap, responder: ReplicatedMap, now: float = 0.0, *, cut_after: int = 10_000) -> Traffic:
    """Run one sync to completion, or break the connection after the given number of requests."""
    traffic = Traffic()
    course = DeltaSyncInitiator()
    request: SyncRequest | None = course.start(initiator)
    while request is not None and traffic.requests < cut_after:
        traffic.requests += 1
        received = parse_map_message_untrusted(REQUEST_DECODER, traffic.count(encode_map_message(request)))
        reply, there = answer_sync_request(responder, received, now)
        read = parse_map_message_untrusted(REPLY_DECODER, traffic.count(encode_map_message(reply)))
        request, here = course.handle_reply(initiator, read, now)
        traffic.here += here
        traffic.there += there
    return traffic


def write(copy: ReplicatedMap, key: str, value: bytes | None, term: int = 1, now: float = 0.0) -> SharedMapEntry:
    """Write as the leader of a term."""
    stamp = copy.next_leader_stamp(term)
    return copy.put(key, value, stamp, now)


def everything(copy: ReplicatedMap) -> list[SharedMapEntry]:
    """Return all entries, including tombstones."""
    return [entry for number in range(256) for entry in copy.list_bucket_entries(number)]


def assert_equal(*copies: ReplicatedMap) -> None:
    """Assert that the replicas have equal entries and equal digests."""
    assert len({copy.compute_root_hash() for copy in copies}) == 1
    assert len({copy.horizon for copy in copies}) == 1
    first, *others = (dict(copy.items()) for copy in copies)
    assert all(other == first for other in others)


def filled(count: int, value_size: int = 600) -> ReplicatedMap:
    """Return a replica with the given number of certificates."""
    copy = ReplicatedMap()
    for number in range(count):
        name = f"certificate/letsencrypt/team-{number % 40:02}/host-{number:06}.example.com"
        write(copy, name, number.to_bytes(4) * (value_size // 4))
    assert copy.horizon == ZERO_STAMP
    return copy
