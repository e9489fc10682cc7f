from __future__ import annotations

import time
import tracemalloc

import msgpack
import pytest

from acme_manager.server.ring.protocol import streams
from acme_manager.server.ring.protocol.envelope import GossipEnvelope, Keyring
from acme_manager.server.ring.protocol.messages import (
    Ack,
    Err,
    MessageType,
    Ping,
    PushPullNodeState,
    User,
    encode_message,
)
from acme_manager.server.ring.protocol.streams import (
    PushPull,
    StreamMessage,
    StreamMessageParser,
    encode_stream_message,
)
from acme_manager.server.ring.types import BadPacket, MemberStatus
from tests.data.vectors import STREAMS, Vector
from tests.fuzz.compress import bomb, compressed, wrapped

pytestmark = pytest.mark.exhaustive

VSN = bytes([1, 5, 2, 0, 0, 0])
PLAIN = GossipEnvelope()
SEALED = GossipEnvelope(label=b"prod", keyring=Keyring(bytes(32)))
MEGABYTE = 1 << 20


def _node(number: int) -> PushPullNodeState:
    address = (f"10.0.{number // 256}.{number % 256}", 7946)
    return PushPullNodeState(
        incarnation=number, name=f"n{number}", address=address, vsn=VSN, status=MemberStatus(number % 4)
    )


MESSAGES: list[StreamMessage] = [
    PushPull([]),
    PushPull([_node(number) for number in range(300)], b"state" * 1000, join=True),
    User(b""),
    User(bytes(100_000)),
    Ping(sequence=1, node="n1"),
    Ack(sequence=1),
    Err(error="no"),
]


def _read(octets: bytes, envelope: GossipEnvelope = PLAIN, *, dialled: bool = True) -> StreamMessage | None:
    return StreamMessageParser(envelope, from_initiator=dialled).feed_untrusted(octets)


def _packed(kind: MessageType, *parts: object) -> bytes:
    packed = (part if isinstance(part, bytes) else msgpack.packb(part, use_bin_type=False) for part in parts)
    return bytes([kind]) + b"".join(packed)


# --- what peers sent ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("vector", STREAMS, ids=lambda vector: vector.name)
@pytest.mark.parametrize("size", [1, 7, 65_536])
def test_recorded_stream_is_parsed_however_it_is_split(vector: Vector, size: int) -> None:
    reader = StreamMessageParser(vector.envelope, from_initiator=False)
    cuts = [vector.octets[at : at + size] for at in range(0, len(vector.octets), size)]
    answers = [reader.feed_untrusted(cut) for cut in cuts]
    assert answers == [*[None] * (len(cuts) - 1), *vector.messages]


@pytest.mark.parametrize("vector", STREAMS, ids=lambda vector: vector.name)
def test_encoded_stream_matches_recorded_bytes(vector: Vector) -> None:
    theirs, keyring = vector.octets, vector.envelope.keyring
    if keyring.encrypts:
        theirs = keyring.decrypt_untrusted(theirs[5:], theirs[:5] + vector.envelope.label)
    ours = encode_stream_message(vector.messages[0])
    assert theirs in (ours, compressed(ours))


# --- there and back ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
@pytest.mark.parametrize("envelope", [PLAIN, GossipEnvelope(label=b"prod"), SEALED], ids=["plain", "label", "sealed"])
def test_requests_and_replies_round_trip(message: StreamMessage, envelope: GossipEnvelope) -> None:
    plain = encode_stream_message(message)
    server = StreamMessageParser(envelope, from_initiator=True)
    assert server.feed_untrusted(envelope.wrap_stream(plain)) == message
    answer = envelope.wrap_reply(plain, server.label)
    assert _read(answer, envelope, dialled=False) == message


def test_trailing_bytes_are_not_consumed() -> None:
    reader = StreamMessageParser(PLAIN, from_initiator=True)
    assert reader.feed_untrusted(encode_message(Ack(sequence=1)) + b"rest") == Ack(sequence=1)
    assert reader.feed_untrusted(b"more") == Ack(sequence=1)


def test_incomplete_message_returns_none() -> None:
    octets = SEALED.wrap_stream(encode_stream_message(MESSAGES[1]))
    reader = StreamMessageParser(SEALED, from_initiator=True)
    assert reader.feed_untrusted(octets[:-1]) is None
    assert reader.feed_untrusted(b"") is None
    assert reader.feed_untrusted(octets[-1:]) == MESSAGES[1]


def test_compression_is_read_plain_and_under_encryption() -> None:
    for envelope in (PLAIN, SEALED):
        assert _read(envelope.wrap_stream(compressed(encode_stream_message(MESSAGES[1]))), envelope) == MESSAGES[1]


def test_unreadable_node_is_skipped_and_counted() -> None:
    good, header = _node(1), {"Nodes": 2, "UserStateLen": 1, "Join": False}
    odd = {"Name": b"\xff", "Addr": b"\x7f\0\0\1", "Port": 1, "Vsn": VSN}
    nodes = encode_stream_message(PushPull([good]))
    octets = _packed(MessageType.PUSH_PULL, header, odd, nodes[nodes.index(b"\x87") :], b"s")
    assert _read(octets) == PushPull([good], b"s", unreadable_count=1)


# --- label and keys ----------------------------------------------------------------------------------------------


def test_another_label_or_none_is_refused() -> None:
    octets = encode_stream_message(Ack(sequence=1))
    for theirs, ours in ((b"test", b"prod"), (b"", b"prod"), (b"test", b"")):
        with pytest.raises(BadPacket, match="label"):
            _read(GossipEnvelope(label=theirs).wrap_stream(octets), GossipEnvelope(label=ours))
    with pytest.raises(BadPacket, match="empty"):
        _read(b"\xf4\0" + octets)


def test_reply_is_encrypted_for_request_label_during_label_change() -> None:
    old = GossipEnvelope(label=b"old", keyring=SEALED.keyring)
    new = GossipEnvelope(label=b"new", keyring=SEALED.keyring, accepts_any_label=True)
    server = StreamMessageParser(new, from_initiator=True)
    assert server.feed_untrusted(old.wrap_stream(encode_message(Ping(sequence=1)))) == Ping(sequence=1)
    answer = new.wrap_reply(encode_message(Ack(sequence=1)), server.label)
    assert _read(answer, old, dialled=False) == Ack(sequence=1)


def test_one_sided_encryption_is_named_in_error() -> None:
    octets = encode_stream_message(Ack(sequence=1))
    unlabelled = GossipEnvelope(keyring=SEALED.keyring)
    with pytest.raises(BadPacket, match="this node does not use"):
        _read(unlabelled.wrap_stream(octets))
    with pytest.raises(BadPacket, match="has a key"):
        _read(octets, unlabelled)


def test_the_header_before_sealed_bytes_is_authenticated() -> None:
    octets = bytearray(GossipEnvelope(keyring=SEALED.keyring).wrap_stream(encode_stream_message(Ack(sequence=1))))
    octets[4] -= 1
    with pytest.raises(BadPacket, match="this node does not use"):
        _read(bytes(octets), GossipEnvelope(keyring=SEALED.keyring))


# --- bounds ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "octets",
    [
        _packed(MessageType.PUSH_PULL, {"Nodes": 65_537, "UserStateLen": 0}),
        _packed(MessageType.PUSH_PULL, {"Nodes": 0, "UserStateLen": (20 << 20) + 1}),
        _packed(MessageType.USER, {"UserMsgLen": (20 << 20) + 1}),
        _packed(MessageType.COMPRESS) + b"\x82\xa4Algo\0\xa3Buf\xdb\xff\xff\xff\xff",
    ],
)
def test_a_length_beyond_the_limit_is_refused_before_the_bytes_come(octets: bytes) -> None:
    with pytest.raises(BadPacket, match="allowed"):
        _read(octets)


def test_a_sealed_length_beyond_the_limit_is_refused_before_the_bytes_come() -> None:
    with pytest.raises(BadPacket, match="allowed"):
        _read(bytes([MessageType.ENCRYPT]) + b"\x7f\xff\xff\xff", GossipEnvelope(keyring=SEALED.keyring))


@pytest.mark.parametrize(
    "octets",
    [
        bytes([MessageType.COMPOUND, 0]),
        bytes([MessageType.CRC, 0x80]),
        bytes([MessageType.ALIVE, 0x80]),
        bytes([200]),
        b"\0\xc1",
        bytes([MessageType.PUSH_PULL]) + b"\x93\1\2\3",
        _packed(MessageType.PUSH_PULL, {"Nodes": -1}),
        _packed(MessageType.USER, {"UserMsgLen": 1.5}),
        compressed(b"\x02\x80", algorithm=1),
        compressed(compressed(b"\x02\x80")),
        compressed(b"\x02"),
        compressed(b""),
        wrapped(b"\xff\xff"),
        b"\x09\x82\xa4Algo\0\xa3Buf\x01",
    ],
    ids=bytes.hex,
)
def test_malformed_stream_is_rejected(octets: bytes) -> None:
    with pytest.raises(BadPacket):
        _read(octets)


def test_a_map_that_never_ends_is_refused_while_it_is_small() -> None:
    reader = StreamMessageParser(PLAIN, from_initiator=True)
    assert reader.feed_untrusted(b"\x00\x8f\xda\xff\xff" + bytes(4091)) is None
    with pytest.raises(BadPacket, match="more than 4096 bytes"):
        reader.feed_untrusted(b"\0")


def test_oversized_stream_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "MAX_PLAINTEXT_BYTES", 10_000)
    reader = StreamMessageParser(PLAIN, from_initiator=True)
    header = _packed(MessageType.USER, {"UserMsgLen": 20_000})
    with pytest.raises(BadPacket, match="exceeds the maximum length"):
        reader.feed_untrusted(header + bytes(30_000))


def test_decompression_bombs_use_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "MAX_PLAINTEXT_BYTES", 2 * MEGABYTE)
    nodes = _packed(MessageType.PUSH_PULL, {"Nodes": 65_536}) + b"\x81\xa1x\0" * 65_000
    lists = _packed(MessageType.USER) + b"\xdc\x00\x40" * 600_000
    for bad in (wrapped(bomb(64 * MEGABYTE)), compressed(lists), compressed(nodes)):
        tracemalloc.start()
        try:
            with pytest.raises(BadPacket):
                StreamMessageParser(PLAIN, from_initiator=True).feed_untrusted(bad)
            assert tracemalloc.get_traced_memory()[1] < 20 * MEGABYTE
        finally:
            tracemalloc.stop()


def test_a_reader_that_is_dropped_frees_its_bytes_at_once() -> None:
    reader = StreamMessageParser(PLAIN, from_initiator=True)
    tracemalloc.start()
    try:
        reader.feed_untrusted(_packed(MessageType.USER, {"UserMsgLen": 10 * MEGABYTE}) + bytes(9 * MEGABYTE))
        assert tracemalloc.get_traced_memory()[0] > 9 * MEGABYTE
        del reader
        assert tracemalloc.get_traced_memory()[0] < MEGABYTE
    finally:
        tracemalloc.stop()


def test_large_states_are_parsed_in_linear_time() -> None:
    octets = encode_stream_message(PushPull([_node(number) for number in range(20_000)], bytes(10 * MEGABYTE)))
    reader = StreamMessageParser(PLAIN, from_initiator=True)
    began = time.process_time()
    answers = [reader.feed_untrusted(octets[at : at + 65_536]) for at in range(0, len(octets), 65_536)]
    assert isinstance(answers[-1], PushPull)
    assert len(answers[-1].nodes) == 20_000
    assert time.process_time() - began < 5  # takes 0.3 s; were it quadratic, minutes
