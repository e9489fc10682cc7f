"""Tests for the replicated map: reads, writes, stamps and tombstone expiry."""

from __future__ import annotations

import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.errors import NotLeader
from acme_manager.server.ring.shared_map.entries import (
    BUCKET_SUMS_BYTES,
    ENTRIES_DECODER,
    MAX_KEY_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_VALUE_BYTES,
    ZERO_STAMP,
    SharedMapDigest,
    SharedMapEntry,
    Stamp,
    encode_map_message,
    find_differing_buckets,
    hash_key_to_bucket,
    parse_map_message_untrusted,
)
from acme_manager.server.ring.shared_map.store import TOMBSTONE_TTL_SECONDS, ReplicatedMap
from acme_manager.server.ring.types import BadPacket
from tests.support.map_replicas import everything, filled, write

DAY = TOMBSTONE_TTL_SECONDS


def test_written_value_is_readable_until_removed() -> None:
    copy = ReplicatedMap()
    assert copy.get("certificate/a") is None
    write(copy, "certificate/a", b"1")
    write(copy, "certificate/a", b"2")
    write(copy, "token/a", b"")
    assert copy.get("certificate/a") == b"2"
    assert copy.get("token/a") == b""
    assert dict(copy.items("certificate/")) == {"certificate/a": b"2"}
    write(copy, "certificate/a", None)
    assert copy.get("certificate/a") is None
    assert dict(copy.items()) == {"token/a": b""}
    assert len(copy) == 2


def test_items_can_be_iterated_while_map_changes() -> None:
    copy = filled(3)
    for key, value in copy.items():
        assert value
        write(copy, key, None)
    assert list(copy.items()) == []


def test_every_change_and_only_a_change_raises_the_version() -> None:
    copy = ReplicatedMap()
    entry = write(copy, "certificate/a", b"1")
    version = copy.version
    assert copy.merge_entries([entry], 0.0) == []
    assert copy.version == version
    write(copy, "certificate/a", None)
    assert copy.version > version


def test_leader_stamp_exceeds_all_seen_stamps() -> None:
    copy = ReplicatedMap()
    copy.merge_entries(
        [SharedMapEntry("certificate/a", Stamp(3, 70), b""), SharedMapEntry("member/n/url", Stamp(9, 900), b"")], 0.0
    )
    assert copy.highest_stamp == Stamp(3, 70)
    assert copy.next_leader_stamp(3) == Stamp(3, 71)
    assert copy.next_leader_stamp(4) == Stamp(4, 71)
    copy.adopt_horizon(Stamp(3, 80))
    assert copy.next_leader_stamp(4) == Stamp(4, 81)


def test_a_leader_whose_term_is_over_can_not_stamp() -> None:
    copy = ReplicatedMap()
    write(copy, "certificate/a", b"", term=3)
    with pytest.raises(NotLeader, match=r"no longer the leader: .*election term 3, was 2"):
        copy.next_leader_stamp(2)


def test_member_stamp_exceeds_stamps_from_before_restart() -> None:
    copy, key = ReplicatedMap(), "member/n/url"
    assert copy.next_member_stamp(key, 5) == Stamp(5, 1)
    copy.put(key, b"1", Stamp(5, 1), 0.0)
    assert copy.next_member_stamp(key, 5) == Stamp(5, 2)
    assert copy.next_member_stamp(key, 6) == Stamp(6, 1)
    assert copy.next_member_stamp(key, 4) == Stamp(5, 2)


def test_write_with_losing_stamp_is_an_error() -> None:
    copy = ReplicatedMap()
    copy.put("certificate/a", b"1", Stamp(2, 1), 0.0)
    with pytest.raises(ValueError, match="older than what is known"):
        copy.put("certificate/a", b"2", Stamp(1, 1), 0.0)
    with pytest.raises(ValueError, match="older than what is known"):
        copy.put("certificate/a", None, Stamp(1, 1), 0.0)
    assert copy.get("certificate/a") == b"1"


def test_deletion_of_unknown_key_blocks_late_write() -> None:
    here, there = ReplicatedMap(), ReplicatedMap()
    late = write(there, "certificate/a", b"1")
    deletion = write(there, "certificate/a", None)
    assert here.merge_entries([deletion], 0.0) == [deletion]
    assert here.merge_entries([late], 1.0) == []
    assert here.get("certificate/a") is None


@pytest.mark.parametrize(
    ("winner", "loser"), [(None, b"z"), (b"b", b"a"), (b"aa", b"a")], ids=["deletion", "larger", "longer"]
)
def test_duplicate_stamp_is_resolved_deterministically(winner: bytes | None, loser: bytes | None) -> None:
    pair = [SharedMapEntry("certificate/a", Stamp(1, 1), value) for value in (winner, loser)]
    for order in (pair, pair[::-1]):
        copy = ReplicatedMap()
        copy.merge_entries(order, 0.0)
        assert everything(copy) == pair[:1]


# --- forgetting


def _with_deletions(*times: float) -> ReplicatedMap:
    copy = ReplicatedMap()
    for number, at in enumerate(times):
        write(copy, f"certificate/{number}", b"1", now=at)
        write(copy, f"certificate/{number}", None, now=at)
    return copy


def test_leader_purges_tombstones_after_a_day() -> None:
    copy = _with_deletions(0.0, 60.0)
    assert copy.purge_expired_tombstones(DAY - 1, is_reconciled_leader=True) == 0
    assert copy.purge_expired_tombstones(DAY, is_reconciled_leader=True) == 1
    assert len(copy) == 1
    assert copy.horizon == Stamp(1, 2)
    assert copy.purge_expired_tombstones(DAY + 60, is_reconciled_leader=True) == 1
    assert (len(copy), copy.horizon) == (0, Stamp(1, 4))


def test_followers_do_not_purge_leader_tombstones() -> None:
    copy = _with_deletions(0.0)
    assert copy.purge_expired_tombstones(30 * DAY, is_reconciled_leader=False) == 0
    assert (len(copy), copy.horizon) == (1, ZERO_STAMP)


def test_tombstone_purge_round_is_bounded() -> None:
    copy = _with_deletions(*[0.0] * 10)
    assert [copy.purge_expired_tombstones(DAY, is_reconciled_leader=True, limit=4) for _ in range(4)] == [4, 4, 2, 0]


def test_the_horizon_does_not_pass_a_deletion_that_came_late() -> None:
    author = _with_deletions(0.0, 0.0)
    first, second = sorted(everything(author), key=lambda entry: entry.stamp)
    copy = ReplicatedMap()
    copy.merge_entries([second], 0.0)
    copy.merge_entries([first], 60.0)
    assert copy.purge_expired_tombstones(DAY, is_reconciled_leader=True) == 0
    assert copy.purge_expired_tombstones(DAY + 60, is_reconciled_leader=True) == 2


def test_writing_a_deleted_key_again_ends_its_tombstone() -> None:
    copy = _with_deletions(0.0)
    write(copy, "certificate/0", b"2", now=10.0)
    assert copy.purge_expired_tombstones(DAY, is_reconciled_leader=True) == 0
    write(copy, "certificate/0", None, now=20.0)
    assert copy.purge_expired_tombstones(DAY + 10, is_reconciled_leader=True) == 0
    assert copy.purge_expired_tombstones(DAY + 20, is_reconciled_leader=True) == 1


def test_unknown_entry_below_horizon_is_accepted_only_from_node_with_same_horizon() -> None:
    copy = _with_deletions(0.0)
    copy.purge_expired_tombstones(DAY, is_reconciled_leader=True)
    old = SharedMapEntry("certificate/x", Stamp(1, 1), b"old")
    assert copy.merge_entries([old], DAY) == []
    assert copy.merge_entries([old], DAY, Stamp(1, 1)) == []
    assert copy.merge_entries([old], DAY, copy.horizon) == [old]
    new = SharedMapEntry("certificate/y", Stamp(1, 3), b"new")
    assert copy.merge_entries([new], DAY) == [new]


def test_below_the_horizon_a_known_entry_is_still_replaced_by_a_newer_one() -> None:
    copy = ReplicatedMap()
    copy.merge_entries([SharedMapEntry("certificate/a", Stamp(1, 1), b"1")], 0.0)
    copy.adopt_horizon(Stamp(1, 9))
    deletion = SharedMapEntry("certificate/a", Stamp(1, 5), None)
    assert copy.merge_entries([deletion], 0.0) == [deletion]
    assert copy.purge_expired_tombstones(DAY, is_reconciled_leader=True) == 0, (
        "to forget it alone would tell it from the other copies"
    )


def test_fact_tombstones_are_purged_locally_without_changing_digest() -> None:
    copy, key = ReplicatedMap(), "member/n/url"
    empty = copy.compute_root_hash()
    copy.put(key, b"1", Stamp(1, 1), 0.0)
    assert copy.compute_root_hash() != empty
    copy.put(key, None, copy.next_member_stamp(key, 0), 0.0)
    assert copy.compute_root_hash() == empty
    assert copy.merge_entries([SharedMapEntry(key, Stamp(1, 1), b"1")], 0.0) == []
    assert copy.purge_expired_tombstones(DAY - 1, is_reconciled_leader=False) == 0
    assert copy.purge_expired_tombstones(DAY, is_reconciled_leader=False) == 1
    assert (len(copy), copy.horizon) == (0, ZERO_STAMP)


def test_dropped_entry_leaves_no_trace_and_notifies_watchers() -> None:
    copy = ReplicatedMap()
    empty = copy.compute_root_hash()
    live = write(copy, "certificate/a", b"1")
    deletion = write(copy, "certificate/b", None)
    assert copy.purge_entries([live, deletion]) == [SharedMapEntry("certificate/a", live.stamp, None)]
    assert copy.purge_entries([live]) == []
    assert (len(copy), copy.compute_root_hash()) == (0, empty)


def test_sizes_by_kind_match_stored_entries() -> None:
    copy = ReplicatedMap()
    for key in ("certificate/a", "certificate/b", "token/a", "complete"):
        write(copy, key, b"1")
        write(copy, key, b"2")
    write(copy, "certificate/b", None)
    write(copy, "token/never", None)
    assert (+copy.value_counts, +copy.tombstone_counts) == (
        {"certificate": 1, "token": 1, "complete": 1},
        {"certificate": 1, "token": 1},
    )
    copy.purge_expired_tombstones(DAY, is_reconciled_leader=True)
    assert +copy.tombstone_counts == {}


@pytest.mark.exhaustive
def test_twenty_thousand_certificates_take_well_under_sixty_megabytes() -> None:
    tracemalloc.start()
    try:
        copy = filled(5000)
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(copy) == 5000
    assert held * 4 < 30e6


_texts = st.text(st.characters(codec="utf-8"), min_size=1, max_size=20)
_stamps = st.builds(Stamp, st.integers(0, 2**53 - 1), st.integers(0, 2**53 - 1))
_entries = st.builds(SharedMapEntry, _texts, _stamps, st.none() | st.binary(max_size=300))


@pytest.mark.exhaustive
@given(st.lists(_entries, max_size=30))
def test_entries_round_trip(entries: list[SharedMapEntry]) -> None:
    assert parse_map_message_untrusted(ENTRIES_DECODER, encode_map_message(entries)) == entries


@given(_entries)
def test_entry_size_is_never_underestimated(entry: SharedMapEntry) -> None:
    assert len(msgspec.msgpack.encode(entry)) <= entry.max_encoded_bytes


def test_deletion_is_distinct_from_empty_value() -> None:
    entries = [SharedMapEntry("certificate/a", Stamp(1, 2), None), SharedMapEntry("certificate/b", Stamp(1, 3), b"")]
    assert [entry.value for entry in parse_map_message_untrusted(ENTRIES_DECODER, encode_map_message(entries))] == [
        None,
        b"",
    ]


def test_an_entry_of_a_later_version_may_have_more_fields() -> None:
    body = msgspec.msgpack.encode([["certificate/a", [1, 2, "more"], b"x", "more"]])
    assert parse_map_message_untrusted(ENTRIES_DECODER, body) == [SharedMapEntry("certificate/a", Stamp(1, 2), b"x")]


def _body(key: object = "certificate/a", stamp: object = (1, 2), value: object = b"x") -> bytes:
    return msgspec.msgpack.encode([[key, stamp, value]])


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        _body()[:-1],
        _body() + b"\x00",
        b"\x91" * 5000,
        b"\xdd\xff\xff\xff\xff",
        msgspec.msgpack.encode({"key": 1}),
        msgspec.msgpack.encode([["certificate/a", [1, 2]]]),
        _body(key=""),
        _body(key=b"certificate/a"),
        _body(key="k" * (MAX_KEY_BYTES + 1)),
        _body(key="é" * (MAX_KEY_BYTES // 2 + 1)),
        _body(stamp=(-1, 2)),
        _body(stamp=(1, 2**53)),
        _body(stamp=(1,)),
        _body(stamp=("1", 2)),
        _body(value="text"),
        _body(value=b"x" * (MAX_VALUE_BYTES + 1)),
        b"\x91\x93\xa3\xed\xa0\x80\x92\x01\x02\xc0",
        b"\x90" + b" " * MAX_MESSAGE_BYTES,
    ],
)
def test_invalid_entry_list_is_rejected(body: bytes) -> None:
    with pytest.raises(BadPacket, match="not about the shared map"):
        parse_map_message_untrusted(ENTRIES_DECODER, body)


def test_largest_allowed_entry_is_accepted() -> None:
    largest_entry = SharedMapEntry("é" * (MAX_KEY_BYTES // 2), Stamp(2**53 - 1, 2**53 - 1), b"x" * MAX_VALUE_BYTES)
    assert parse_map_message_untrusted(ENTRIES_DECODER, encode_map_message([largest_entry])) == [largest_entry]


@pytest.mark.parametrize(
    ("key", "value"), [("", b""), ("k" * 513, b""), ("é" * 257, None), ("\ud800", b""), ("k", b"x" * 65537)]
)
def test_entry_that_peers_would_reject_cannot_be_created(key: str, value: bytes | None) -> None:
    with pytest.raises(ValueError, match=r"bytes|surrogates"):
        SharedMapEntry(key, Stamp(1, 1), value)


@given(st.lists(_entries, max_size=3), st.data())
def test_damaged_packet_is_parsed_or_rejected(entries: list[SharedMapEntry], data: st.DataObject) -> None:
    body = bytearray(msgspec.msgpack.encode(entries))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(body) - 1))
        body[at] = data.draw(st.integers(0, 255))
    try:
        parsed = parse_map_message_untrusted(ENTRIES_DECODER, bytes(body))
    except BadPacket:
        return
    assert ENTRIES_DECODER.decode(msgspec.msgpack.encode(parsed)) == parsed


_ENTRY = SharedMapEntry("certificate/a", Stamp(1, 2), b"value")


def _digest(*entries: SharedMapEntry) -> SharedMapDigest:
    digest = SharedMapDigest()
    for entry in entries:
        digest.add(entry)
    return digest


def test_the_order_of_changes_does_not_matter() -> None:
    others = [SharedMapEntry(f"token/{number}", Stamp(1, number), b"") for number in range(600)]
    digest = _digest(*others[::-1], _ENTRY)
    for entry in others:
        digest.discard(entry)
    assert digest.encode_bucket_sums() == _digest(_ENTRY).encode_bucket_sums()
    assert digest.compute_root_hash(ZERO_STAMP) == _digest(_ENTRY).compute_root_hash(ZERO_STAMP)


@pytest.mark.parametrize(
    "other",
    [
        SharedMapEntry("certificate/b", Stamp(1, 2), b"value"),
        SharedMapEntry("certificate/a", Stamp(1, 3), b"value"),
        SharedMapEntry("certificate/a", Stamp(2, 1), b"value"),
        SharedMapEntry("certificate/a", Stamp(1, 2), b"other"),
        SharedMapEntry("certificate/a", Stamp(1, 2), b""),
        SharedMapEntry("certificate/a", Stamp(1, 2), None),
    ],
)
def test_different_entries_have_different_digests(other: SharedMapEntry) -> None:
    assert _digest(other).compute_root_hash(ZERO_STAMP) != _digest(_ENTRY).compute_root_hash(ZERO_STAMP)


def test_root_hash_depends_on_horizon() -> None:
    assert _digest(_ENTRY).compute_root_hash(ZERO_STAMP) != _digest(_ENTRY).compute_root_hash(Stamp(0, 1))


def test_digest_difference_names_bucket_and_empty_side() -> None:
    full, empty = _digest(_ENTRY).encode_bucket_sums(), _digest().encode_bucket_sums()
    assert len(full) == BUCKET_SUMS_BYTES
    assert list(find_differing_buckets(full, full)) == []
    assert list(find_differing_buckets(full, empty)) == [(hash_key_to_bucket(_ENTRY.key), True)]
    assert list(find_differing_buckets(empty, full)) == [(hash_key_to_bucket(_ENTRY.key), False)]


def test_the_digest_is_part_of_the_protocol_between_versions() -> None:
    assert hash_key_to_bucket("certificate/a") == 133
    assert _digest(_ENTRY).compute_root_hash(ZERO_STAMP).hex() == "b06016142ac14b58"


def test_keys_spread_over_the_buckets() -> None:
    counts = [0] * 256
    for number in range(20_000):
        counts[hash_key_to_bucket(f"certificate/letsencrypt/team/host-{number:05}.example.com")] += 1
    assert max(counts) < 3 * 20_000 / 256
    assert min(counts) > 0
