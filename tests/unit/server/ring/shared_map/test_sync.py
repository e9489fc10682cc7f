"""Tests for delta sync: transferred entries, rejected messages and termination."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.server.ring.shared_map import sync as sync_module
from acme_manager.server.ring.shared_map.entries import (
    BUCKET_SUMS_BYTES,
    MAX_MESSAGE_BYTES,
    ZERO_STAMP,
    SharedMapEntry,
    Stamp,
    encode_map_message,
    hash_key_to_bucket,
    parse_map_message_untrusted,
)
from acme_manager.server.ring.shared_map.store import TOMBSTONE_TTL_SECONDS, ReplicatedMap
from acme_manager.server.ring.shared_map.sync import (
    END_POSITION,
    MAX_BATCH_BYTES,
    REPLY_DECODER,
    REQUEST_DECODER,
    START_POSITION,
    SUMMARY_DECODER,
    BucketListingReply,
    CompareDigestsRequest,
    DeltaSyncInitiator,
    ExchangeEntriesReply,
    ExchangeEntriesRequest,
    SharedMapSummary,
    SyncPosition,
    answer_sync_request,
    summarize_map,
)
from acme_manager.server.ring.types import BadPacket
from tests.support.map_replicas import assert_equal, everything, filled, sync, write

DAY = TOMBSTONE_TTL_SECONDS


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_module, "MAX_BATCH_BYTES", 400)
    monkeypatch.setattr(sync_module, "MAX_ENTRIES_PER_MESSAGE", 3)


@pytest.mark.exhaustive
def test_empty_node_receives_small_entries_in_batches() -> None:
    here, there = filled(3000, 4), ReplicatedMap()
    reply, _ = answer_sync_request(here, DeltaSyncInitiator().start(there), 0.0)
    assert isinstance(reply, BucketListingReply)
    assert len(reply.entries) == sync_module.MAX_ENTRIES_PER_MESSAGE
    assert sync(here, there).requests > 3000 / sync_module.MAX_ENTRIES_PER_MESSAGE
    assert_equal(here, there)


def _twins(count: int) -> tuple[ReplicatedMap, ReplicatedMap]:
    first, second = filled(count, 60), ReplicatedMap()
    second.merge_entries(everything(first), 0.0)
    return first, second


def test_summary_is_small_and_shows_whether_two_replicas_are_equal() -> None:
    first, second = _twins(100)
    body = encode_map_message(summarize_map(first))
    assert len(body) <= 49
    assert (
        parse_map_message_untrusted(SUMMARY_DECODER, body)
        == summarize_map(first)
        == SharedMapSummary(second.compute_root_hash(), 100, Stamp(1, 100))
    )
    write(second, "token/a", b"")
    assert parse_map_message_untrusted(SUMMARY_DECODER, body).root != second.compute_root_hash()
    assert len(encode_map_message(SharedMapSummary(bytes(8), 2**53 - 1, Stamp(2**53 - 1, 2**53 - 1)))) <= 49


def test_equal_copies_exchange_nothing() -> None:
    traffic = sync(*_twins(500))
    assert (traffic.requests, traffic.here, traffic.there) == (1, [], [])
    assert traffic.moved < BUCKET_SUMS_BYTES + 100


def test_only_differences_are_transferred_in_both_directions() -> None:
    first, second = _twins(2000)
    mine = [write(first, "token/mine", b"m" * 100), write(first, "certificate/deleted", None)]
    keys = [key for key, _ in first.items("certificate/")][:5]
    theirs = [write(second, key, b"newer", term=2) for key in keys]
    traffic = sync(first, second)
    assert_equal(first, second)
    assert sorted(traffic.here, key=lambda entry: entry.stamp) == theirs
    assert sorted(traffic.there, key=lambda entry: entry.stamp) == mine
    assert traffic.moved < BUCKET_SUMS_BYTES + 8 * 2000 / 256 * 100


@pytest.mark.exhaustive
@pytest.mark.parametrize("starter", ["the empty", "the full"])
def test_an_empty_node_gets_everything_in_bounded_messages(starter: str) -> None:
    full, empty = filled(2000), ReplicatedMap()
    write(full, "token/a", None)
    pair = (empty, full) if starter == "the empty" else (full, empty)
    traffic = sync(*pair)
    assert_equal(full, empty)
    assert len(traffic.here or traffic.there) == 2001
    assert traffic.largest < MAX_BATCH_BYTES + BUCKET_SUMS_BYTES + 3000
    payload = sum(entry.max_encoded_bytes for entry in everything(full))
    assert traffic.moved < payload * 1.05 + BUCKET_SUMS_BYTES * traffic.requests
    assert traffic.requests < payload / MAX_BATCH_BYTES * 2 + 3


def test_large_differences_come_in_steps_and_a_broken_sync_loses_nothing(small_batches: None) -> None:
    first, second = _twins(300)
    for key, _ in list(first.items())[::3]:
        write(first, key, b"n" * 50, term=2)
    for key, _ in list(second.items())[1::3]:
        write(second, key, None, term=3)
    for number in range(50):
        write(second, f"challenge/{number}", b"x" * 100, term=4)
    moved = sync(first, second, cut_after=7)
    assert moved.here or moved.there
    traffic = sync(first, second)
    assert traffic.requests > 20
    assert traffic.largest < BUCKET_SUMS_BYTES + 1500
    assert_equal(first, second)


def test_a_bucket_larger_than_a_message_is_compared_in_parts(small_batches: None) -> None:
    names = (name for name in map("certificate/{}".format, range(100_000)) if hash_key_to_bucket(name) == 7)
    first, second = ReplicatedMap(), ReplicatedMap()
    for number, name in zip(range(60), names, strict=False):
        write(first if number % 2 else second, name, b"x", term=number + 1)
    traffic = sync(first, second)
    assert_equal(first, second)
    assert len(first) == 60
    assert traffic.largest < BUCKET_SUMS_BYTES + 1500


def test_a_write_in_the_middle_of_a_sync_is_kept_and_found_by_the_next(small_batches: None) -> None:
    first, second = _twins(0)
    for number in range(40):
        write(second, f"certificate/{number}", b"x")
    course = DeltaSyncInitiator()
    request = course.start(first)
    for step in range(1000):
        reply, _ = answer_sync_request(second, request, 0.0)
        first.put(f"member/mine/{step}", b"", Stamp(1, step), 0.0)
        write(second, f"certificate/{step % 40}", b"%d" % step, term=3)
        first.merge_entries([write(second, "leader", b"%d" % step, term=3)], 0.0)
        further, _ = course.handle_reply(first, reply, 0.0)
        if further is None:
            break
        request = further
    else:
        pytest.fail("a sync has not ended")
    sync(first, second)
    assert_equal(first, second)


def test_duplicate_stamp_is_detected_and_resolved() -> None:
    first, second = _twins(50)
    first.put("token/a", b"1", Stamp(7, 100), 0.0)
    second.put("token/a", b"2", Stamp(7, 100), 0.0)
    first.put("token/b", b"1", Stamp(7, 101), 0.0)
    second.put("token/b", None, Stamp(7, 101), 0.0)
    first.put("token/c", b"2", Stamp(7, 102), 0.0)
    second.put("token/c", b"1", Stamp(7, 102), 0.0)
    sync(first, second)
    assert_equal(first, second)
    assert (first.get("token/a"), first.get("token/b"), first.get("token/c")) == (b"2", None, b"2")


# --- the horizon


def _after_a_deletion() -> tuple[ReplicatedMap, ReplicatedMap]:
    """Return a leader that has forgotten a deletion, and a node that never received it."""
    leader, away = _twins(30)
    key = next(leader.items())[0]
    write(leader, key, None, term=2)
    assert leader.purge_expired_tombstones(DAY, is_reconciled_leader=True) == 1
    return leader, away


def test_returning_node_learns_deletions_and_adopts_horizon(small_batches: None) -> None:
    leader, away = _after_a_deletion()
    traffic = sync(away, leader, DAY)
    assert_equal(leader, away)
    assert [entry.value for entry in traffic.here] == [None]
    assert traffic.there == []


def test_leader_neither_requests_nor_accepts_stale_entries_from_returning_node() -> None:
    leader, away = _after_a_deletion()
    before = set(everything(leader))
    traffic = sync(leader, away, DAY)
    assert traffic.here == traffic.there == []
    assert traffic.requests == 1
    assert set(everything(leader)) == before


def test_node_below_horizon_keeps_newer_and_drops_older_entries() -> None:
    leader, away = _after_a_deletion()
    above = away.merge_entries(
        [SharedMapEntry("token/new", Stamp(2, 99), b""), SharedMapEntry("token/lost", Stamp(1, 20), b"")], DAY
    )
    sync(away, leader, DAY)
    assert_equal(leader, away)
    assert leader.get(above[0].key) == b""
    assert away.get(above[1].key) is None


def test_a_sync_in_parts_drops_nothing_that_was_not_compared(small_batches: None) -> None:
    leader, away = _twins(300)
    for key, _ in list(leader.items())[::20]:
        write(leader, key, None, term=2)
    leader.purge_expired_tombstones(DAY, is_reconciled_leader=True)
    for entry in everything(leader):
        write(leader, entry.key, b"newer", term=3)
    traffic = sync(away, leader, DAY)
    assert len([entry for entry in traffic.here if entry.value is None]) == 15
    assert_equal(leader, away)


def test_diverged_node_does_not_adopt_horizon() -> None:
    leader, away = _after_a_deletion()
    course = DeltaSyncInitiator()
    request = course.start(away)
    for _ in range(10):
        reply, _ = answer_sync_request(leader, request, DAY)
        # The entry comes from another such node.
        away.merge_entries([SharedMapEntry(f"certificate/old-{course!r}-{away.version}", Stamp(1, 1), b"")], DAY)
        further, _ = course.handle_reply(away, reply, DAY)
        if further is None:
            break
        request = further
    assert away.horizon == ZERO_STAMP
    sync(away, leader, DAY)
    assert_equal(leader, away)


def test_change_during_reply_postpones_horizon() -> None:
    leader, away = _after_a_deletion()
    course = DeltaSyncInitiator()
    reply, _ = answer_sync_request(leader, course.start(away), DAY)
    # Gossip of another node that was away.
    away.merge_entries([SharedMapEntry("certificate/old", Stamp(1, 1), b"")], DAY)
    course.handle_reply(away, reply, DAY)
    assert away.horizon == ZERO_STAMP
    sync(away, leader, DAY)
    assert_equal(leader, away)
    assert away.get("certificate/old") is None


def test_tombstone_is_kept_until_covering_horizon_is_adopted() -> None:
    leader, away = _after_a_deletion()
    key = next(key for key, _ in away.items() if leader.get(key) is None)
    # The node has received the deletion that the leader has forgotten.
    away.merge_entries([SharedMapEntry(key, Stamp(2, 31), None)], DAY)
    course = DeltaSyncInitiator()
    reply, _ = answer_sync_request(leader, course.start(away), DAY)
    # So the copies are not equal after this reply.
    away.merge_entries([SharedMapEntry("certificate/new", Stamp(2, 90), b"")], DAY)
    course.handle_reply(away, reply, DAY)
    assert away.horizon == ZERO_STAMP
    away.merge_entries([SharedMapEntry(key, Stamp(1, 1), b"revived")], DAY)  # gossip of another node that was away
    assert away.get(key) is None
    sync(away, leader, DAY)
    assert_equal(leader, away)
    assert away.get(key) is None


@pytest.mark.parametrize("count", [10, 1000])
def test_nodes_below_one_horizon_complete_each_other(count: int) -> None:
    first, second = _twins(count)
    for copy in (first, second):
        copy.adopt_horizon(Stamp(1, count))
    first.purge_entries(everything(first)[:2])
    second.purge_entries(everything(second)[5:7])
    sync(first, second)
    assert_equal(first, second)
    assert len(first) == count


# --- facts


@pytest.mark.parametrize("new_node_has", ["something", "nothing"])
def test_a_removed_fact_is_removed_everywhere_and_its_tombstone_does_not_go_round(new_node_has: str) -> None:
    key = "member/gone/url"
    bucket = (
        name for name in map("token/{}".format, range(10_000)) if hash_key_to_bucket(name) == hash_key_to_bucket(key)
    )
    first, second, new = ReplicatedMap(), ReplicatedMap(), ReplicatedMap()
    second.merge_entries([first.put(key, b"x", Stamp(1, 1), 0.0)], 0.0)
    second.put(key, None, Stamp(1, 2), 0.0)
    write(first, next(bucket), b"")
    if new_node_has == "something":
        write(new, next(bucket), b"")
    for pair in ((first, second), (new, first), (second, new)):
        sync(*pair)
    assert first.get(key) is None
    assert new.get_entry(key) is None
    assert_equal(first, second, new)


@pytest.mark.parametrize("turned", [False, True])
def test_a_removed_fact_reaches_a_node_that_has_nothing_else(turned: bool) -> None:
    key = "member/gone/url"
    first, second = ReplicatedMap(), ReplicatedMap()
    second.merge_entries([first.put(key, b"x", Stamp(1, 1), 0.0)], 0.0)
    second.put(key, None, Stamp(1, 2), 0.0)
    pair = (second, first) if turned else (first, second)
    assert [entry.key for traffic in [sync(*pair)] for entry in traffic.here + traffic.there] == [key]
    assert_equal(first, second)
    assert sync(*pair).requests == 1


# --- peers that misbehave


@pytest.mark.parametrize(
    "reply",
    [
        ExchangeEntriesReply(ZERO_STAMP, [], 0),
        BucketListingReply(ZERO_STAMP, [], [], [], START_POSITION),
    ],
)
def test_mismatched_or_stalled_reply_ends_sync(
    reply: BucketListingReply | ExchangeEntriesReply,
) -> None:
    copy, course = filled(3), DeltaSyncInitiator()
    course.start(copy)
    with pytest.raises(BadPacket, match=r"does not match its request|no progress"):
        course.handle_reply(copy, reply, 0.0)


@pytest.mark.parametrize("served", [0, 4])
def test_delivery_must_contain_a_requested_key(served: int) -> None:
    copy, peer, course = ReplicatedMap(), filled(3), DeltaSyncInitiator()
    write(copy, "token/a", b"")
    peer.merge_entries([], 0.0)
    reply, _ = answer_sync_request(
        peer, CompareDigestsRequest(ZERO_STAMP, b"\1" * BUCKET_SUMS_BYTES, START_POSITION), 0.0
    )
    course.start(copy)
    request, _ = course.handle_reply(copy, reply, 0.0)
    assert isinstance(request, ExchangeEntriesRequest)
    assert len(request.requested_keys) == 3
    with pytest.raises(BadPacket, match=f"serves {served} of 3 keys"):
        course.handle_reply(copy, ExchangeEntriesReply(ZERO_STAMP, [], served), 0.0)


def test_sync_with_endless_peer_is_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_module, "MAX_REQUESTS_PER_SYNC", 50)
    copy, course = filled(3), DeltaSyncInitiator()
    course.start(copy)
    for number in range(49):
        course.handle_reply(copy, BucketListingReply(ZERO_STAMP, [], [], [], SyncPosition(1, f"{number:03}")), 0.0)
    with pytest.raises(BadPacket, match="has not finished after 50 requests"):
        course.handle_reply(copy, BucketListingReply(ZERO_STAMP, [], [], [], SyncPosition(1, "x")), 0.0)


def test_requesting_a_vanished_key_is_no_error() -> None:
    reply, _ = answer_sync_request(ReplicatedMap(), ExchangeEntriesRequest(ZERO_STAMP, [], ["certificate/a"]), 0.0)
    assert reply == ExchangeEntriesReply(ZERO_STAMP, [], 1)


def _messages() -> Iterator[bytes]:
    full = filled(4)
    yield encode_map_message(summarize_map(full))
    course = DeltaSyncInitiator()
    copy = ReplicatedMap()
    write(copy, "token/a", None)
    request = course.start(copy)
    yield encode_map_message(request)
    reply, _ = answer_sync_request(full, request, 0.0)
    yield encode_map_message(reply)
    yield encode_map_message(
        answer_sync_request(full, CompareDigestsRequest(ZERO_STAMP, b"\1" * BUCKET_SUMS_BYTES, START_POSITION), 0.0)[0]
    )
    yield encode_map_message(ExchangeEntriesRequest(ZERO_STAMP, everything(full), ["certificate/a"]))
    yield encode_map_message(ExchangeEntriesReply(Stamp(1, 2), everything(full), 1))


@given(st.sampled_from(list(_messages())), st.data())
def test_damaged_message_is_parsed_or_rejected(message: bytes, data: st.DataObject) -> None:
    body = bytearray(message)
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, min(len(body) - 1, 40)) | st.integers(0, len(body) - 1))
        body[at] = data.draw(st.integers(0, 255))
    for decoder in (SUMMARY_DECODER, REQUEST_DECODER, REPLY_DECODER):
        try:
            parsed = parse_map_message_untrusted(decoder, bytes(body))
        except BadPacket:
            continue
        assert decoder.decode(encode_map_message(parsed)) == parsed


@given(st.binary(max_size=60))
def test_random_bytes_are_rejected(body: bytes) -> None:
    """Even the shortest message has too much structure to be drawn by chance."""
    for decoder in (SUMMARY_DECODER, REQUEST_DECODER, REPLY_DECODER):
        with pytest.raises(BadPacket, match="not about the shared map"):
            parse_map_message_untrusted(decoder, body)


@pytest.mark.parametrize(
    "fields",
    [
        [1, [0, 0], bytes(BUCKET_SUMS_BYTES - 1), [0, ""]],
        [1, [0, 0], bytes(BUCKET_SUMS_BYTES), [257, ""]],
        [1, [0, 0], bytes(BUCKET_SUMS_BYTES), [0, "k" * 513]],
        [2, [0, 0], [["", [1, 1], b""]], []],
        [9, [0, 0]],
        [],
    ],
)
def test_a_request_out_of_bounds_is_refused(fields: list[object]) -> None:
    with pytest.raises(BadPacket, match="not about the shared map"):
        parse_map_message_untrusted(REQUEST_DECODER, msgspec.msgpack.encode(fields))


def test_a_message_that_is_too_long_is_not_even_read() -> None:
    with pytest.raises(BadPacket, match="at most 1048576 are allowed"):
        parse_map_message_untrusted(REPLY_DECODER, bytes(MAX_MESSAGE_BYTES + 1))


def test_comparison_end_sorts_after_every_key() -> None:
    assert START_POSITION < SyncPosition(0, "a") < SyncPosition(0, "b") < SyncPosition(255, "\U0010ffff") < END_POSITION
