from __future__ import annotations

import tracemalloc
import zlib
from collections.abc import Sequence
from typing import Any

import msgpack
import pytest

from acme_manager.server.ring.protocol.messages import (
    MAX_DECOMPRESSED_BYTES,
    MAX_MESSAGES_PER_PACKET,
    Ack,
    AliveMessage,
    DeadMessage,
    IndirectPing,
    MessageType,
    Nack,
    Ping,
    SuspectMessage,
    UnreadableCompoundPart,
    User,
    encode_compound_packet,
    encode_message,
    parse_packet_untrusted,
)
from acme_manager.server.ring.types import BadPacket
from tests.data.vectors import PACKETS, Vector
from tests.fuzz.compress import bomb, compressed, with_crc, wrapped

VSN = bytes([1, 5, 2, 0, 0, 0])
ALIVE: dict[str, Any] = {"Incarnation": 1, "Node": "n", "Addr": b"\x7f\0\0\1", "Port": 7946, "Meta": b"", "Vsn": VSN}


def _raw(kind: MessageType, body: object, *, old: bool = True) -> bytes:
    packed: bytes = msgpack.packb(body, use_bin_type=not old)
    return bytes([kind]) + packed


def _alive(**fields: object) -> AliveMessage:
    (message,) = parse_packet_untrusted(_raw(MessageType.ALIVE, ALIVE | fields))
    assert isinstance(message, AliveMessage)
    return message


def _by_hand(parts: Sequence[bytes]) -> bytes:
    lengths = b"".join(len(part).to_bytes(2) for part in parts)
    return bytes([MessageType.COMPOUND, len(parts)]) + lengths + b"".join(parts)


# --- what peers sent ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("vector", PACKETS, ids=lambda vector: vector.name)
def test_recorded_packet_is_parsed(vector: Vector) -> None:
    assert parse_packet_untrusted(vector.envelope.unwrap_packet_untrusted(vector.octets)) == vector.messages


@pytest.mark.parametrize("vector", PACKETS, ids=lambda vector: vector.name)
def test_encoded_packet_matches_recorded_bytes(vector: Vector) -> None:
    ours = encode_compound_packet([encode_message(message) for message in vector.messages])
    theirs = vector.envelope.unwrap_packet_untrusted(vector.octets)
    assert theirs in (ours, with_crc(ours))


# --- one message -------------------------------------------------------------------------------------------------


def test_unknown_fields_are_skipped_and_missing_ones_are_zero() -> None:
    assert parse_packet_untrusted(_raw(MessageType.ACK, {"SeqNo": 5, "New": {"a": [1, {}]}, 7: None})) == [
        Ack(sequence=5)
    ]
    assert parse_packet_untrusted(_raw(MessageType.PING, {})) == [Ping(sequence=0)]


def test_bytes_after_a_message_are_ignored_as_peers_do() -> None:
    assert parse_packet_untrusted(encode_message(Nack(sequence=5)) + b"rest") == [Nack(sequence=5)]


def test_new_kinds_of_strings_nil_and_lists_of_numbers_are_read_too() -> None:
    (message,) = parse_packet_untrusted(_raw(MessageType.ALIVE, ALIVE | {"Meta": b"m"}, old=False))
    assert message == _alive(Meta=b"m")
    assert _alive(Meta=None) == _alive(Meta=b"")
    assert _alive(Vsn=list(VSN)).vsn == VSN


@pytest.mark.parametrize(
    "packed", ["07", "cc07", "cd0007", "ce00000007", "cf0000000000000007", "d007", "d10007", "d200000007"]
)
def test_integers_of_any_width_are_read(packed: str) -> None:
    assert parse_packet_untrusted(bytes.fromhex("0b81a5") + b"SeqNo" + bytes.fromhex(packed)) == [Nack(sequence=7)]


@pytest.mark.parametrize("value", [-1, 2**32, 1.0, "1", True, [], {}])
def test_a_sequence_that_is_no_32_bit_number_is_refused(value: object) -> None:
    with pytest.raises(BadPacket, match="SeqNo"):
        parse_packet_untrusted(_raw(MessageType.ACK, {"SeqNo": value}))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("Incarnation", 2**32),
        ("Port", 65536),
        ("Node", ""),
        ("Node", b"\xff"),
        ("Node", "n" * 256),
        ("Node", 7),
        ("Addr", b""),
        ("Addr", b"\x7f\0\0"),
        ("Addr", [256, 0, 0, 1]),
        ("Meta", b"m" * 513),
        ("Meta", {}),
        ("Vsn", None),
        ("Vsn", VSN[:5]),
    ],
)
def test_invalid_node_field_is_named_in_error(field: str, value: object) -> None:
    with pytest.raises(BadPacket, match=field):
        _alive(**{field: value})


def test_a_flag_may_be_a_number() -> None:
    fields = {"SeqNo": 1, "Target": b"\x7f\0\0\1", "Port": 0, "Node": "n"}
    expected = IndirectPing(sequence=1, target=("127.0.0.1", 0), node="n", nack=True)
    assert parse_packet_untrusted(_raw(MessageType.INDIRECT_PING, fields | {"Nack": 1})) == [expected]
    with pytest.raises(BadPacket, match="Nack"):
        parse_packet_untrusted(_raw(MessageType.INDIRECT_PING, fields | {"Nack": 2}))


def test_ipv4_mapped_addresses_are_parsed_as_ipv4() -> None:
    assert _alive(Addr=b"\0" * 10 + b"\xff\xff\x0a\0\0\1").address == ("10.0.0.1", 7946)
    ipv6 = _alive(Addr=b"\x20\x01\x0d\xb8" + b"\0" * 11 + b"\1")
    assert ipv6.address == ("2001:db8::1", 7946)
    assert parse_packet_untrusted(encode_message(ipv6)) == [ipv6]


def test_reply_address_needs_both_host_and_port() -> None:
    for fields in ({"SourceAddr": b"\x0a\0\0\1"}, {"SourcePort": 7946}):
        assert parse_packet_untrusted(_raw(MessageType.PING, {"SeqNo": 1} | fields)) == [Ping(sequence=1)]


def test_version_vector_has_six_entries_or_none_and_is_truncated() -> None:
    for vsn in (b"", VSN[:5], VSN + b"\0"):
        with pytest.raises(ValueError, match="instead of 6"):
            encode_message(AliveMessage(incarnation=1, node="n", address=("127.0.0.1", 1), vsn=vsn))
    assert _alive(Vsn=VSN + b"\7").vsn == VSN


@pytest.mark.parametrize(
    "message",
    [
        Ack(sequence=2**32),
        Nack(sequence=-1),
        SuspectMessage(incarnation=1, node="", by="n"),
        DeadMessage(incarnation=1, node="n" * 256, by="n"),
        AliveMessage(incarnation=1, node="n", address=("localhost", 1), vsn=VSN),
        AliveMessage(incarnation=1, node="n", address=("127.0.0.1", 65536), vsn=VSN),
        AliveMessage(incarnation=1, node="n", address=("127.0.0.1", 1), meta=b"m" * 513, vsn=VSN),
    ],
)
def test_message_unreadable_by_peers_is_not_encoded(
    message: AliveMessage | Ack | Nack | SuspectMessage | DeadMessage,
) -> None:
    with pytest.raises(ValueError, match=r"bytes|bits|address"):
        encode_message(message)


@pytest.mark.parametrize(
    "packet",
    [
        b"",
        bytes([MessageType.ACK]),
        bytes([MessageType.ACK, 0xC1]),
        bytes([MessageType.ACK, 0x81]),
        bytes([MessageType.ACK, 0x93, 1, 2, 3]),
        bytes([MessageType.ACK, 0x81, 0x91, 1, 1]),  # a list as a key
        bytes([MessageType.ACK, 0x81, 0xD6, 0xFF, 1]),  # a time that is cut off
        bytes([MessageType.ACK]) + b"\x91" * 60_000,
        bytes([MessageType.ACK]) + b"\xdd\xff\xff\xff\xff",
    ],
)
def test_body_that_is_not_a_msgpack_map_is_rejected(packet: bytes) -> None:
    with pytest.raises(BadPacket, match=r"msgpack|too early|a message is missing"):
        parse_packet_untrusted(packet)


@pytest.mark.parametrize(
    "kind",
    [MessageType.PUSH_PULL, MessageType.ENCRYPT, MessageType.CRC, MessageType.ERR, 14, 99, MessageType.LABEL, 255],
)
def test_types_that_are_unknown_or_belong_elsewhere_are_refused(kind: int) -> None:
    message = bytes([kind, 0x80])
    first, second = parse_packet_untrusted(_by_hand([message, b"\x08"]))
    assert isinstance(first, UnreadableCompoundPart)
    assert str(kind) in first.reason
    assert second == User(b"")
    with pytest.raises(BadPacket, match=str(kind)):
        parse_packet_untrusted(compressed(message))


def test_overstated_list_length_allocates_no_memory() -> None:
    nested = bytes([MessageType.ACK]) + b"\xdd\x00\x00\xff\xff" * 500
    tracemalloc.start()
    try:
        with pytest.raises(BadPacket):
            parse_packet_untrusted(nested)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


# --- packets -----------------------------------------------------------------------------------------------------


def test_one_message_is_a_packet_by_itself_and_the_longest_fit_beside_others() -> None:
    assert encode_compound_packet([b"a"]) == b"a"
    small, longest_message = b"\x08s", b"\x08" + bytes(65_534)
    assert parse_packet_untrusted(encode_compound_packet([longest_message, small])) == [User(bytes(65_534)), User(b"s")]


def test_a_checksum_is_checked_and_belongs_outermost() -> None:
    packet = with_crc(encode_message(Nack(sequence=1)))
    assert packet[1:5] == zlib.crc32(packet[5:]).to_bytes(4)
    assert parse_packet_untrusted(packet) == [Nack(sequence=1)]
    for bad in (packet[:-1] + b"\2", packet[:4], b"\x0c"):
        with pytest.raises(BadPacket, match="checksum"):
            parse_packet_untrusted(bad)
    with pytest.raises(BadPacket, match="12"):
        parse_packet_untrusted(with_crc(packet))


def test_compression_may_be_around_a_compound_inside_one_and_under_a_checksum() -> None:
    ack, nack = Ack(sequence=1, payload=b"p"), Nack(sequence=2)
    pair = _by_hand([encode_message(ack), encode_message(nack)])
    assert parse_packet_untrusted(with_crc(compressed(pair))) == [ack, nack]
    assert parse_packet_untrusted(_by_hand([compressed(encode_message(ack)), pair])) == [ack, ack, nack]


def test_unknown_compression_algorithm_is_named() -> None:
    with pytest.raises(BadPacket, match="an unknown algorithm: 1"):
        parse_packet_untrusted(compressed(b"\x08", algorithm=1))


def test_a_compound_whose_lengths_do_not_add_up_is_refused_as_a_whole() -> None:
    good = _by_hand([encode_message(Nack(sequence=1))] * 3)
    for bad in (good[:-1], good + b"\0", good[:3], b"\x07", b"\x07\x03"):
        with pytest.raises(BadPacket, match="add up"):
            parse_packet_untrusted(bad)


def test_bad_part_does_not_discard_other_parts() -> None:
    ack = encode_message(Ack(sequence=1))
    odd = _raw(MessageType.ALIVE, ALIVE | {"Node": b"\xff"})
    first, second, third, last = parse_packet_untrusted(_by_hand([ack, odd, b"", ack]))
    assert first == last == Ack(sequence=1)
    assert second == UnreadableCompoundPart("Node is not UTF-8 text")
    assert isinstance(third, UnreadableCompoundPart)


def test_layers_are_bounded() -> None:
    packet = encode_message(Nack(sequence=1))
    for _ in range(4):
        packet = _by_hand([packet])
    assert parse_packet_untrusted(packet) == [Nack(sequence=1)]
    for deeper in (_by_hand([packet]), compressed(packet)):
        with pytest.raises(BadPacket, match="too many layers"):
            parse_packet_untrusted(deeper)


def test_messages_are_bounded() -> None:
    parts = [_by_hand([b"\x08"] * 255)] * 5
    assert (
        len(parse_packet_untrusted(_by_hand([*parts[:4], b"\x08", b"\x08", b"\x08", b"\x08"])))
        == MAX_MESSAGES_PER_PACKET
    )
    for excess in (_by_hand(parts), _by_hand([_by_hand([b""] * 255)] * 5)):
        with pytest.raises(BadPacket, match="more than 1024 messages"):
            parse_packet_untrusted(excess)


@pytest.mark.exhaustive
def test_compressed_parts_share_one_size_limit() -> None:
    half = compressed(b"\x08" + bytes(MAX_DECOMPRESSED_BYTES // 2))
    assert len(parse_packet_untrusted(half)) == 1
    messages = parse_packet_untrusted(_by_hand([half, half, half]))
    assert [type(message) for message in messages] == [User, UnreadableCompoundPart, UnreadableCompoundPart]


def test_after_a_part_that_can_not_be_decompressed_no_other_is() -> None:
    messages = parse_packet_untrusted(
        _by_hand([wrapped(bomb(2 * MAX_DECOMPRESSED_BYTES)), compressed(b"\x08u"), b"\x08v"])
    )
    assert [type(message) for message in messages] == [UnreadableCompoundPart, UnreadableCompoundPart, User]


def test_repr_hides_contents_and_payloads() -> None:
    assert "secret" not in repr([User(b"secret"), Ack(sequence=1, payload=b"secret")])
