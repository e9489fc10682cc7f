"""Delta sync: what it moves, what it refuses, and that it ends."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.ring.shared_map import sync as sync_module
from acme_manager.ring.shared_map.entries import (
    BUCKET_SUMS_BYTES,
    MAX_MESSAGE_BYTES,
    ZERO_STAMP,
    SharedMapEntry,
    Stamp,
    encode_map_message,
    hash_key_to_bucket,
    parse_map_message_untrusted,
)
from acme_manager.ring.shared_map.store import TOMBSTONE_TTL_SECONDS, ReplicatedMap
from acme_manager.ring.shared_map.sync import (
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
from acme_manager.ring.types import BadPacket
from tests.parts.copies import assert_equal, everything, filled, sync, write

DAY = TOMBSTONE_TTL_SECONDS


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_module, "MAX_BATCH_BYTES", 400)
    monkeypatch.setattr(sync_module, "MAX_ENTRIES_PER_MESSAGE", 3)


def test_a_node_that_has_nothing_gets_small_entries_a_few_at_a_time() -> None:
    here, there = filled(3000, 4), ReplicatedMap()
    reply, _ = answer_sync_request(here, DeltaSyncInitiator().start(there), 0.0)
    assert isinstance(reply, BucketListingReply)
    assert len(reply.entries) == sync_module.MAX_ENTRIES_PER_MESSAGE
    assert sync(here, there).requests > 3000 / sync_module.MAX_ENTRIES_PER_MESSAGE
    assert_equal(here, there)


def _twins(count: int) -> tuple[ReplicatedMap, ReplicatedMap]:
    one, other = filled(count, 60), ReplicatedMap()
    other.merge_entries(everything(one), 0.0)
    return one, other


def test_a_summary_is_small_and_says_whether_two_copies_are_equal() -> None:
    one, other = _twins(100)
    body = encode_map_message(summarize_map(one))
    assert len(body) <= 49
    assert (
        parse_map_message_untrusted(SUMMARY_DECODER, body)
        == summarize_map(one)
        == SharedMapSummary(other.compute_root_hash(), 100, Stamp(1, 100))
    )
    write(other, "token/a", b"")
    assert parse_map_message_untrusted(SUMMARY_DECODER, body).root != other.compute_root_hash()
    assert len(encode_map_message(SharedMapSummary(bytes(8), 2**53 - 1, Stamp(2**53 - 1, 2**53 - 1)))) <= 49


def test_equal_copies_have_nothing_to_say() -> None:
    traffic = sync(*_twins(500))
    assert (traffic.requests, traffic.here, traffic.there) == (1, [], [])
    assert traffic.moved < BUCKET_SUMS_BYTES + 100


def test_only_what_differs_moves_and_in_both_directions() -> None:
    one, other = _twins(2000)
    mine = [write(one, "token/mine", b"m" * 100), write(one, "certificate/deleted", None)]
    keys = [key for key, _ in one.items("certificate/")][:5]
    theirs = [write(other, key, b"newer", term=2) for key in keys]
    traffic = sync(one, other)
    assert_equal(one, other)
    assert sorted(traffic.here, key=lambda entry: entry.stamp) == theirs
    assert sorted(traffic.there, key=lambda entry: entry.stamp) == mine
    assert traffic.moved < BUCKET_SUMS_BYTES + 8 * 2000 / 256 * 100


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
    one, other = _twins(300)
    for key, _ in list(one.items())[::3]:
        write(one, key, b"n" * 50, term=2)
    for key, _ in list(other.items())[1::3]:
        write(other, key, None, term=3)
    for number in range(50):
        write(other, f"challenge/{number}", b"x" * 100, term=4)
    moved = sync(one, other, cut_after=7)
    assert moved.here or moved.there
    traffic = sync(one, other)
    assert traffic.requests > 20
    assert traffic.largest < BUCKET_SUMS_BYTES + 1500
    assert_equal(one, other)


def test_a_bucket_larger_than_a_message_is_compared_in_parts(small_batches: None) -> None:
    names = (name for name in map("certificate/{}".format, range(100_000)) if hash_key_to_bucket(name) == 7)
    one, other = ReplicatedMap(), ReplicatedMap()
    for number, name in zip(range(60), names, strict=False):
        write(one if number % 2 else other, name, b"x", term=number + 1)
    traffic = sync(one, other)
    assert_equal(one, other)
    assert len(one) == 60
    assert traffic.largest < BUCKET_SUMS_BYTES + 1500


def test_a_write_in_the_middle_of_a_sync_is_kept_and_found_by_the_next(small_batches: None) -> None:
    one, other = _twins(0)
    for number in range(40):
        write(other, f"certificate/{number}", b"x")
    course = DeltaSyncInitiator()
    request = course.start(one)
    for step in range(1000):
        reply, _ = answer_sync_request(other, request, 0.0)
        one.put(f"member/mine/{step}", b"", Stamp(1, step), 0.0)
        write(other, f"certificate/{step % 40}", b"%d" % step, term=3)
        one.merge_entries([write(other, "leader", b"%d" % step, term=3)], 0.0)
        further, _ = course.handle_reply(one, reply, 0.0)
        if further is None:
            break
        request = further
    else:
        pytest.fail("a sync has not ended")
    sync(one, other)
    assert_equal(one, other)


def test_a_stamp_that_was_given_twice_is_noticed_and_decided() -> None:
    one, other = _twins(50)
    one.put("token/a", b"1", Stamp(7, 100), 0.0)
    other.put("token/a", b"2", Stamp(7, 100), 0.0)
    one.put("token/b", b"1", Stamp(7, 101), 0.0)
    other.put("token/b", None, Stamp(7, 101), 0.0)
    one.put("token/c", b"2", Stamp(7, 102), 0.0)
    other.put("token/c", b"1", Stamp(7, 102), 0.0)
    sync(one, other)
    assert_equal(one, other)
    assert (one.get("token/a"), one.get("token/b"), one.get("token/c")) == (b"2", None, b"2")


# --- the horizon


def _after_a_deletion() -> tuple[ReplicatedMap, ReplicatedMap]:
    """A leader that has forgotten a deletion, and a node that never heard of it."""
    leader, away = _twins(30)
    key = next(leader.items())[0]
    write(leader, key, None, term=2)
    assert leader.purge_expired_tombstones(DAY, is_reconciled_leader=True) == 1
    return leader, away


def test_a_node_that_was_away_is_told_what_is_gone_and_takes_the_horizon_over(small_batches: None) -> None:
    leader, away = _after_a_deletion()
    traffic = sync(away, leader, DAY)
    assert_equal(leader, away)
    assert [entry.value for entry in traffic.here] == [None]
    assert traffic.there == []


def test_a_leader_that_asks_a_node_that_was_away_takes_nothing_old_and_does_not_ask_for_it() -> None:
    leader, away = _after_a_deletion()
    before = set(everything(leader))
    traffic = sync(leader, away, DAY)
    assert traffic.here == traffic.there == []
    assert traffic.requests == 1
    assert set(everything(leader)) == before


def test_a_node_below_the_horizon_keeps_what_is_newer_and_drops_what_is_older() -> None:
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


def test_a_node_that_is_not_equal_yet_does_not_take_the_horizon_over() -> None:
    leader, away = _after_a_deletion()
    course = DeltaSyncInitiator()
    request = course.start(away)
    for _ in range(10):
        reply, _ = answer_sync_request(leader, request, DAY)
        away.merge_entries(
            [SharedMapEntry(f"certificate/old-{course!r}-{away.version}", Stamp(1, 1), b"")], DAY
        )  # from another such node
        further, _ = course.handle_reply(away, reply, DAY)
        if further is None:
            break
        request = further
    assert away.horizon == ZERO_STAMP
    sync(away, leader, DAY)
    assert_equal(leader, away)


def test_a_change_while_the_answer_was_under_way_puts_the_horizon_off() -> None:
    leader, away = _after_a_deletion()
    course = DeltaSyncInitiator()
    reply, _ = answer_sync_request(leader, course.start(away), DAY)
    away.merge_entries(
        [SharedMapEntry("certificate/old", Stamp(1, 1), b"")], DAY
    )  # gossip of another node that was away
    course.handle_reply(away, reply, DAY)
    assert away.horizon == ZERO_STAMP
    sync(away, leader, DAY)
    assert_equal(leader, away)
    assert away.get("certificate/old") is None


def test_a_deletion_is_kept_until_the_horizon_that_makes_up_for_it_is_taken_over() -> None:
    leader, away = _after_a_deletion()
    key = next(key for key, _ in away.items() if leader.get(key) is None)
    away.merge_entries(
        [SharedMapEntry(key, Stamp(2, 31), None)], DAY
    )  # it has heard of the deletion that the leader has forgotten
    course = DeltaSyncInitiator()
    reply, _ = answer_sync_request(leader, course.start(away), DAY)
    away.merge_entries(
        [SharedMapEntry("certificate/new", Stamp(2, 90), b"")], DAY
    )  # so the copies are not equal after this reply
    course.handle_reply(away, reply, DAY)
    assert away.horizon == ZERO_STAMP
    away.merge_entries([SharedMapEntry(key, Stamp(1, 1), b"revived")], DAY)  # gossip of another node that was away
    assert away.get(key) is None
    sync(away, leader, DAY)
    assert_equal(leader, away)
    assert away.get(key) is None


@pytest.mark.parametrize("count", [10, 1000])
def test_nodes_below_one_horizon_complete_each_other(count: int) -> None:
    one, other = _twins(count)
    for copy in (one, other):
        copy.adopt_horizon(Stamp(1, count))
    one.purge_entries(everything(one)[:2])
    other.purge_entries(everything(other)[5:7])
    sync(one, other)
    assert_equal(one, other)
    assert len(one) == count


# --- facts


@pytest.mark.parametrize("new_node_has", ["something", "nothing"])
def test_a_removed_fact_is_removed_everywhere_and_its_tombstone_does_not_go_round(new_node_has: str) -> None:
    key = "member/gone/url"
    bucket = (
        name for name in map("token/{}".format, range(10_000)) if hash_key_to_bucket(name) == hash_key_to_bucket(key)
    )
    one, other, new = ReplicatedMap(), ReplicatedMap(), ReplicatedMap()
    other.merge_entries([one.put(key, b"x", Stamp(1, 1), 0.0)], 0.0)
    other.put(key, None, Stamp(1, 2), 0.0)
    write(one, next(bucket), b"")
    if new_node_has == "something":
        write(new, next(bucket), b"")
    for pair in ((one, other), (new, one), (other, new)):
        sync(*pair)
    assert one.get(key) is None
    assert new.get_entry(key) is None
    assert_equal(one, other, new)


@pytest.mark.parametrize("turned", [False, True])
def test_a_removed_fact_reaches_a_node_that_has_nothing_else(turned: bool) -> None:
    key = "member/gone/url"
    one, other = ReplicatedMap(), ReplicatedMap()
    other.merge_entries([one.put(key, b"x", Stamp(1, 1), 0.0)], 0.0)
    other.put(key, None, Stamp(1, 2), 0.0)
    pair = (other, one) if turned else (one, other)
    assert [entry.key for traffic in [sync(*pair)] for entry in traffic.here + traffic.there] == [key]
    assert_equal(one, other)
    assert sync(*pair).requests == 1


# --- peers that misbehave


@pytest.mark.parametrize(
    "reply",
    [
        ExchangeEntriesReply(ZERO_STAMP, [], 0),
        BucketListingReply(ZERO_STAMP, [], [], [], START_POSITION),
    ],
)
def test_a_reply_to_another_question_or_without_progress_ends_the_sync(
    reply: BucketListingReply | ExchangeEntriesReply,
) -> None:
    copy, course = filled(3), DeltaSyncInitiator()
    course.start(copy)
    with pytest.raises(BadPacket, match=r"does not match its request|no progress"):
        course.handle_reply(copy, reply, 0.0)


@pytest.mark.parametrize("served", [0, 4])
def test_a_delivery_must_serve_some_of_what_was_wanted(served: int) -> None:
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


def test_a_peer_that_never_comes_to_an_end_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_module, "MAX_REQUESTS_PER_SYNC", 50)
    copy, course = filled(3), DeltaSyncInitiator()
    course.start(copy)
    for number in range(49):
        course.handle_reply(copy, BucketListingReply(ZERO_STAMP, [], [], [], SyncPosition(1, f"{number:03}")), 0.0)
    with pytest.raises(BadPacket, match="has not finished after 50 requests"):
        course.handle_reply(copy, BucketListingReply(ZERO_STAMP, [], [], [], SyncPosition(1, "x")), 0.0)


def test_a_key_that_is_gone_when_it_is_asked_for_is_no_error() -> None:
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
def test_a_damaged_message_is_read_or_refused_and_nothing_else(message: bytes, data: st.DataObject) -> None:
    body = bytearray(message)
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, min(len(body) - 1, 40)) | st.integers(0, len(body) - 1))
        body[at] = data.draw(st.integers(0, 255))
    for decoder in (SUMMARY_DECODER, REQUEST_DECODER, REPLY_DECODER):
        try:
            parse_map_message_untrusted(decoder, bytes(body))
        except BadPacket:
            continue


@given(st.binary(max_size=60))
def test_noise_is_refused_and_nothing_else(body: bytes) -> None:
    for decoder in (SUMMARY_DECODER, REQUEST_DECODER, REPLY_DECODER):
        try:
            parse_map_message_untrusted(decoder, body)
        except BadPacket:
            continue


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


def test_the_end_of_a_comparison_lies_behind_every_key() -> None:
    assert START_POSITION < SyncPosition(0, "a") < SyncPosition(0, "b") < SyncPosition(255, "\U0010ffff") < END_POSITION
