"""Encodes and parses memberlist's TCP messages. Each connection carries one message each way. Performs no I/O.

The layers around a message are, from the outside in: the label (from the dialling side), encryption, compression. All
three are read, but outgoing messages are not compressed.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import suppress
from typing import Annotated, TypeVar

import attrs
import msgspec

from acme_manager.server.ring.protocol.envelope import (
    ENCRYPTION_OVERHEAD_BYTES,
    GossipEnvelope,
    encode_encrypted_stream_header,
)
from acme_manager.server.ring.protocol.fields import (
    MAX_MAP_BYTES,
    BoolField,
    MsgpackMap,
    NumberField,
    decode_record,
    pack_record,
    unpack_map_untrusted,
)
from acme_manager.server.ring.protocol.lzw import decompress_untrusted
from acme_manager.server.ring.protocol.messages import (
    Ack,
    Err,
    MessageType,
    Ping,
    PushPullNodeState,
    User,
    encode_message,
)
from acme_manager.server.ring.types import BadPacket, Member

_T = TypeVar("_T")
_IncrementalParser = Generator[None, None, _T]  # yields when it needs more bytes
_CLASS_BY_TYPE: dict[int, type[Ping | Ack | Err]] = {MessageType.PING: Ping, MessageType.ACK: Ack, MessageType.ERR: Err}
_COMPRESSED_PREFIX = b"\x82\xa4Algo\x00\xa3Buf"
_LENGTH_BYTES_BY_MARKER = {0xD9: 1, 0xDA: 2, 0xDB: 4, 0xC4: 1, 0xC5: 2, 0xC6: 4}  # of msgpack strings

# Limits of a single stream, in bytes. Each is as high as memberlist's own, or far above what a thousand nodes need.
MAX_PAYLOAD_BYTES = 20 << 20  # a user message, or the user state of a push/pull
MAX_PLAINTEXT_BYTES = 24 << 20  # everything inside the encryption and compression
MAX_COMPRESSED_BYTES = 1 << 20  # takes up to half a second to decompress: limits time more than memory
MAX_PUSH_PULL_NODES = 1 << 16  # a count, not bytes


@attrs.frozen
class PushPull:
    """One side's full membership state. `join`: the sender is joining. `unreadable_count`: invalid nodes skipped."""

    nodes: Sequence[PushPullNodeState | Member]  # Member objects when sending
    state: bytes = attrs.field(default=b"", repr=False)
    join: bool = False
    unreadable_count: int = 0


StreamMessage = PushPull | User | Ping | Ack | Err


class _PushPullHeader(msgspec.Struct, frozen=True):
    nodes: Annotated[int, NumberField(b"Nodes")]
    state: Annotated[int, NumberField(b"UserStateLen")]
    join: Annotated[bool, BoolField(b"Join")]


class _UserHeader(msgspec.Struct, frozen=True):
    length: Annotated[int, NumberField(b"UserMsgLen")]


def encode_stream_message(message: StreamMessage) -> bytes:
    """Encode a message for a stream, without its envelope. Raises ValueError for values that a peer could not read."""
    if isinstance(message, PushPull):
        header = _PushPullHeader(len(message.nodes), len(message.state), message.join)
        nodes = b"".join(pack_record(node, PushPullNodeState) for node in message.nodes)
        return bytes([MessageType.PUSH_PULL]) + pack_record(header) + nodes + message.state
    if isinstance(message, User):
        return bytes([MessageType.USER]) + pack_record(_UserHeader(len(message.payload))) + message.payload
    return encode_message(message)


class StreamMessageParser:
    """Incrementally parses the single message from one side of a TCP connection. Raises only BadPacket.

    `from_initiator` is True if the bytes come from the dialling side. Once the message is complete, `label` is its
    label; the reply must be encrypted for that label.
    """

    def __init__(self, envelope: GossipEnvelope, *, from_initiator: bool) -> None:
        self.label = envelope.label
        self._buffer = _ReceiveBuffer(MAX_PLAINTEXT_BYTES + ENCRYPTION_OVERHEAD_BYTES + 2 * MAX_MAP_BYTES)
        # A function, not a method: a reference cycle would keep a dropped reader's bytes until garbage collection.
        self._parser = _read_labeled_message(self._buffer, envelope, from_initiator=from_initiator)
        self._message: StreamMessage | None = None

    def feed_untrusted(self, octets: bytes) -> StreamMessage | None:
        """Add received bytes, of any length. Return the message once it is complete; what follows it is ignored."""
        if self._message is None:
            self._buffer.append(octets)
            result = _resume_parser(self._parser)
            if result is not None:
                self.label, self._message = result
        return self._message


class _ReceiveBuffer:
    """Buffers received bytes. The reading methods are generators that yield until enough bytes have arrived."""

    def __init__(self, max_bytes: int) -> None:
        self._remaining_bytes = max_bytes
        self._unread = bytearray()

    def append(self, octets: bytes) -> None:
        """Append received bytes. Raises BadPacket if the total exceeds the limit."""
        self._remaining_bytes -= len(octets)
        if self._remaining_bytes < 0:
            raise BadPacket("a stream exceeds the maximum length")
        self._unread += octets

    def peek_byte(self) -> _IncrementalParser[int]:
        """Return the next byte without consuming it."""
        while not self._unread:
            yield
        return self._unread[0]

    def read_bytes(self, length: int) -> _IncrementalParser[bytes]:
        """Consume and return `length` bytes."""
        while len(self._unread) < length:
            yield
        with memoryview(self._unread) as view:
            data = bytes(view[:length])
        del self._unread[:length]
        return data

    def read_uint(self, length: int, max_value: int = 0xFF) -> _IncrementalParser[int]:
        """Consume an unsigned integer of `length` bytes. Raises BadPacket if it exceeds `max_value`."""
        return _require_length_within(int.from_bytes((yield from self.read_bytes(length))), max_value)

    def read_msgpack_map(self) -> _IncrementalParser[MsgpackMap]:
        """Consume a msgpack map of at most MAX_MAP_BYTES."""
        while True:
            with memoryview(self._unread) as view, view[:MAX_MAP_BYTES] as window:
                unpacked = unpack_map_untrusted(window)
            if unpacked is not None:
                body, length = unpacked
                del self._unread[:length]
                return body
            if len(self._unread) >= MAX_MAP_BYTES:
                raise BadPacket(f"a part of a stream has more than {MAX_MAP_BYTES} bytes")
            yield


def _resume_parser(parser: _IncrementalParser[_T]) -> _T | None:
    """Run a parser until it needs more bytes. Return its result, or None if it has not finished."""
    try:
        next(parser)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    return None


def _read_labeled_message(
    source: _ReceiveBuffer, envelope: GossipEnvelope, *, from_initiator: bool
) -> _IncrementalParser[tuple[bytes, StreamMessage]]:
    label = envelope.label
    if from_initiator:
        label = yield from _read_label(source)
        envelope.check_label(label)
    if (yield from source.peek_byte()) != MessageType.ENCRYPT:
        if not envelope.keyring.accepts_plaintext:
            raise BadPacket("a stream is not encrypted, but this node has a key")
        return label, (yield from _read_plaintext_message(source))
    yield from source.read_bytes(1)
    length = yield from source.read_uint(4, MAX_PLAINTEXT_BYTES + ENCRYPTION_OVERHEAD_BYTES)
    blob = yield from source.read_bytes(length)
    return label, _parse_complete_message(
        envelope.keyring.decrypt_untrusted(blob, encode_encrypted_stream_header(length) + label)
    )


def _read_label(source: _ReceiveBuffer) -> _IncrementalParser[bytes]:
    if (yield from source.peek_byte()) != MessageType.LABEL:
        return b""
    yield from source.read_bytes(1)
    label = yield from source.read_bytes((yield from source.read_uint(1)))
    if not label:
        raise BadPacket("a stream's label is empty")
    return label


def _parse_complete_message(plaintext: bytes, *, compressed: bool = False) -> StreamMessage:
    source = _ReceiveBuffer(len(plaintext))
    source.append(plaintext)
    message = _resume_parser(_read_plaintext_message(source, compressed=compressed))
    if message is None:
        raise BadPacket("a message in a stream ends too early")
    return message


def _read_plaintext_message(source: _ReceiveBuffer, *, compressed: bool = False) -> _IncrementalParser[StreamMessage]:
    message_type = yield from source.read_uint(1)
    if message_type == MessageType.COMPRESS and not compressed:
        data = yield from _read_compressed_data(source)
        return _parse_complete_message(decompress_untrusted(data, MAX_PLAINTEXT_BYTES), compressed=True)
    if message_type == MessageType.PUSH_PULL:
        return (yield from _read_push_pull(source))
    if message_type == MessageType.USER:
        length = decode_record(_UserHeader, (yield from source.read_msgpack_map())).length
        return User((yield from source.read_bytes(_require_length_within(length, MAX_PAYLOAD_BYTES))))
    if message_type in _CLASS_BY_TYPE:
        return decode_record(_CLASS_BY_TYPE[message_type], (yield from source.read_msgpack_map()))
    raise BadPacket(f"a stream can't contain a message of type {message_type}")


def _read_push_pull(source: _ReceiveBuffer) -> _IncrementalParser[StreamMessage]:
    header = decode_record(_PushPullHeader, (yield from source.read_msgpack_map()))
    _require_length_within(header.nodes, MAX_PUSH_PULL_NODES)
    _require_length_within(header.state, MAX_PAYLOAD_BYTES)
    nodes = []
    for _ in range(header.nodes):
        body = yield from source.read_msgpack_map()
        with suppress(BadPacket):  # skip only the invalid node
            nodes.append(decode_record(PushPullNodeState, body))
    state = yield from source.read_bytes(header.state)
    return PushPull(nodes, state, header.join, unreadable_count=header.nodes - len(nodes))


def _read_compressed_data(source: _ReceiveBuffer) -> _IncrementalParser[bytes]:
    """Read the data of a compressed message, in the form that all peers write: {Algo: 0, Buf: …}.

    This is the only map that can be large. It is read in pieces, to check the length before all data has arrived.
    """
    if (yield from source.read_bytes(len(_COMPRESSED_PREFIX))) != _COMPRESSED_PREFIX:
        raise BadPacket("a stream is compressed in an unknown way")
    marker = yield from source.read_uint(1)
    if 0xA0 <= marker <= 0xBF:
        return (yield from source.read_bytes(marker & 0x1F))
    if marker not in _LENGTH_BYTES_BY_MARKER:
        raise BadPacket("a part of a stream is not a string")
    length = yield from source.read_uint(_LENGTH_BYTES_BY_MARKER[marker], MAX_COMPRESSED_BYTES)
    return (yield from source.read_bytes(length))


def _require_length_within(length: int, max_length: int) -> int:
    if length > max_length:
        raise BadPacket(f"a part of a stream has length {length}; at most {max_length} is allowed")
    return length
