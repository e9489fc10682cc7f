from __future__ import annotations

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.server.ring.election.messages import (
    LeaseRelease,
    LeaseRenewalReply,
    LeaseRenewalRequest,
    Message,
    VoteReply,
    VoteRequest,
    encode_election_message,
    parse_election_message_untrusted,
)
from acme_manager.server.ring.types import BadPacket

COUNTS = st.integers(0, 2**53 - 1)
LIVES = st.integers(0, 2**63 - 1)
NAMES = st.text(min_size=1, max_size=255)
MESSAGES = st.one_of(
    st.builds(VoteRequest, COUNTS, LIVES, COUNTS, st.booleans(), COUNTS),
    st.builds(VoteReply, COUNTS, LIVES, COUNTS, st.booleans(), st.booleans(), COUNTS),
    st.builds(LeaseRenewalRequest, COUNTS, LIVES, COUNTS, COUNTS),
    st.builds(LeaseRenewalReply, COUNTS, LIVES, COUNTS, st.booleans(), COUNTS),
    st.builds(LeaseRelease, COUNTS, LIVES, st.text(max_size=255)),
)


@pytest.mark.exhaustive
@given(NAMES, MESSAGES)
def test_messages_round_trip(sender: str, message: Message) -> None:
    assert parse_election_message_untrusted(encode_election_message(sender, message)) == (sender, message)


LARGEST_REPLY = VoteReply(2**53 - 1, 2**63 - 1, 2**53 - 1, pre_vote=False, granted=True, highest_known_term=2**53 - 1)


def test_a_message_fits_into_any_packet() -> None:
    assert len(encode_election_message("n" * 63, LARGEST_REPLY)) < 200


def test_oversized_fields_are_a_bad_packet() -> None:
    longest_name = "n" * 255
    for message in (
        LARGEST_REPLY,
        LeaseRelease(1, 2, longest_name),
        LeaseRenewalRequest(1, 2, 3, successor=longest_name),
    ):
        assert parse_election_message_untrusted(encode_election_message(longest_name, message)) == (
            longest_name,
            message,
        )
    for field in ("term", "boot_id", "request_number", "highest_known_term"):
        with pytest.raises(BadPacket):
            parse_election_message_untrusted(
                encode_election_message("n", replace(LARGEST_REPLY, **{field: getattr(LARGEST_REPLY, field) + 1}))
            )
    for sender, message in (
        (longest_name + "n", LARGEST_REPLY),
        ("n", LeaseRelease(1, 2, longest_name + "n")),
        ("n", LeaseRenewalRequest(1, 2, 3, successor=longest_name + "n")),
        ("n", LeaseRenewalRequest(1, -2, 3)),
    ):
        with pytest.raises(BadPacket):
            parse_election_message_untrusted(encode_election_message(sender, message))


@pytest.mark.parametrize(
    ("ours", "sent"),
    [
        (VoteRequest(1, 2, 3, pre_vote=True, version=0), [1, 1, 2, 3, True]),
        (VoteReply(1, 2, 3, pre_vote=True, granted=False, highest_known_term=4), [2, 1, 2, 3, True, False, 4]),
        (LeaseRenewalRequest(1, 2, 3, version=0, promise_ms=0, successor=""), [3, 1, 2, 3]),
        (LeaseRenewalReply(1, 2, 3, granted=True, established_term=4), [4, 1, 2, 3, True, 4]),
        (LeaseRelease(1, 2, "a"), [5, 1, 2, "a"]),
    ],
)
def test_messages_are_compatible_with_first_release(ours: Message, sent: list[object]) -> None:
    assert parse_election_message_untrusted(msgspec.msgpack.encode(("node1", sent))) == ("node1", ours)
    # The receiver ignores additional fields.
    assert msgspec.msgpack.decode(encode_election_message("node1", ours))[1][: len(sent)] == sent


@given(st.binary(max_size=100))
def test_arbitrary_bytes_are_a_message_or_a_bad_packet(body: bytes) -> None:
    try:
        sender, message = parse_election_message_untrusted(body)
    except BadPacket:
        return
    assert parse_election_message_untrusted(encode_election_message(sender, message)) == (sender, message)


@given(NAMES, MESSAGES, st.data())
def test_damaged_bytes_are_a_message_or_a_bad_packet(sender: str, message: Message, data: st.DataObject) -> None:
    body = bytearray(encode_election_message(sender, message))
    body[data.draw(st.integers(0, len(body) - 1))] ^= data.draw(st.integers(1, 255))
    with contextlib.suppress(BadPacket):
        parse_election_message_untrusted(bytes(body))


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x92",
        b"\xc0" * 1000,
        b"\x91" * 5000,
        encode_election_message("", LeaseRenewalRequest(1, 2, 3)),
        encode_election_message("a", LeaseRenewalRequest(-1, 2, 3)),
        b"\x92\xa1\xff\x90",
    ],
)
def test_malformed_message_is_a_bad_packet(body: bytes) -> None:
    with pytest.raises(BadPacket):
        parse_election_message_untrusted(body)
