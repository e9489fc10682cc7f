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

from acme_manager.ring.protocol.envelope import OVERHEAD, Envelope, sealed_header
from acme_manager.ring.protocol.fields import MAX_ITEM, Body, BoolField, NumberField, pack, read, unpack_untrusted
from acme_manager.ring.protocol.lzw import decompress_untrusted
from acme_manager.ring.protocol.messages import Ack, Err, Ping, PushNode, Type, User, encode
from acme_manager.ring.types import BadPacket, Member

_T = TypeVar("_T")
_Reading = Generator[None, None, _T]  # yields when it needs more bytes
_KINDS: dict[int, type[Ping | Ack | Err]] = {Type.PING: Ping, Type.ACK: Ack, Type.ERR: Err}
_COMPRESSED = b"\x82\xa4Algo\x00\xa3Buf"
_STRING_SIZES = {0xD9: 1, 0xDA: 2, 0xDB: 4, 0xC4: 1, 0xC5: 2, 0xC6: 4}  # of msgpack strings

# Limits of a single stream, in bytes. Each is as high as memberlist's own, or far above what a thousand nodes need.
MAX_PAYLOAD = 20 << 20  # a user message, or the user state of a push/pull
MAX_PLAIN = 24 << 20  # everything inside the encryption and compression
MAX_COMPRESSED = 1 << 20  # takes up to half a second to decompress: limits time more than memory
MAX_NODES = 1 << 16  # a count, not bytes


@attrs.frozen
class PushPull:
    """One side's full membership state. `join`: the sender is joining. `unreadable_count`: invalid nodes skipped."""

    nodes: Sequence[PushNode | Member]  # Member objects when sending
    state: bytes = attrs.field(default=b"", repr=False)
    join: bool = False
    unreadable: int = 0


StreamMessage = PushPull | User | Ping | Ack | Err


class _PushPullHeader(msgspec.Struct, frozen=True):
    nodes: Annotated[int, NumberField(b"Nodes")]
    state: Annotated[int, NumberField(b"UserStateLen")]
    join: Annotated[bool, BoolField(b"Join")]


class _UserHeader(msgspec.Struct, frozen=True):
    length: Annotated[int, NumberField(b"UserMsgLen")]


def encode_stream(message: StreamMessage) -> bytes:
    """Encode a message for a stream, without its envelope. Raises ValueError for values that a peer could not read."""
    if isinstance(message, PushPull):
        header = _PushPullHeader(len(message.nodes), len(message.state), message.join)
        nodes = b"".join(pack(node, PushNode) for node in message.nodes)
        return bytes([Type.PUSH_PULL]) + pack(header) + nodes + message.state
    if isinstance(message, User):
        return bytes([Type.USER]) + pack(_UserHeader(len(message.payload))) + message.payload
    return encode(message)


class StreamReader:
    """Incrementally parses the single message from one side of a TCP connection. Raises only BadPacket.

    `from_initiator` is True if the bytes come from the dialling side. Once the message is complete, `label` is its
    label; the reply must be encrypted for that label.
    """

    def __init__(self, envelope: Envelope, *, dialled: bool) -> None:
        self.label = envelope.label
        self._bytes = _Bytes(MAX_PLAIN + OVERHEAD + 2 * MAX_ITEM)
        # A function, not a method: a reference cycle would keep a dropped reader's bytes until garbage collection.
        self._reading = _read(self._bytes, envelope, dialled=dialled)
        self._message: StreamMessage | None = None

    def feed_untrusted(self, octets: bytes) -> StreamMessage | None:
        """Add received bytes, of any length. Return the message once it is complete; what follows it is ignored."""
        if self._message is None:
            self._bytes.add(octets)
            result = _advance(self._reading)
            if result is not None:
                self.label, self._message = result
        return self._message


class _Bytes:
    """Buffers received bytes. The reading methods are generators that yield until enough bytes have arrived."""

    def __init__(self, limit: int) -> None:
        self._room = limit
        self._kept = bytearray()

    def add(self, octets: bytes) -> None:
        """Append received bytes. Raises BadPacket if the total exceeds the limit."""
        self._room -= len(octets)
        if self._room < 0:
            raise BadPacket("a stream exceeds the maximum length")
        self._kept += octets

    def peek(self) -> _Reading[int]:
        """Return the next byte without consuming it."""
        while not self._kept:
            yield
        return self._kept[0]

    def take(self, length: int) -> _Reading[bytes]:
        """Consume and return `length` bytes."""
        while len(self._kept) < length:
            yield
        with memoryview(self._kept) as view:
            data = bytes(view[:length])
        del self._kept[:length]
        return data

    def number(self, length: int, limit: int = 0xFF) -> _Reading[int]:
        """Consume an unsigned integer of `length` bytes. Raises BadPacket if it exceeds `max_value`."""
        return _within(int.from_bytes((yield from self.take(length))), limit)

    def item(self) -> _Reading[Body]:
        """Consume a msgpack map of at most MAX_MAP_BYTES."""
        while True:
            with memoryview(self._kept) as view, view[:MAX_ITEM] as window:
                unpacked = unpack_untrusted(window)
            if unpacked is not None:
                body, length = unpacked
                del self._kept[:length]
                return body
            if len(self._kept) >= MAX_ITEM:
                raise BadPacket(f"a part of a stream has more than {MAX_ITEM} bytes")
            yield


def _advance(reading: _Reading[_T]) -> _T | None:
    """Run a parser until it needs more bytes. Return its result, or None if it has not finished."""
    try:
        next(reading)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    return None


def _read(source: _Bytes, envelope: Envelope, *, dialled: bool) -> _Reading[tuple[bytes, StreamMessage]]:
    label = envelope.label
    if dialled:
        label = yield from _read_label(source)
        envelope.check_label(label)
    if (yield from source.peek()) != Type.ENCRYPT:
        if not envelope.keyring.reads_plaintext:
            raise BadPacket("a stream is not encrypted, but this node has a key")
        return label, (yield from _read_plain(source))
    yield from source.take(1)
    length = yield from source.number(4, MAX_PLAIN + OVERHEAD)
    blob = yield from source.take(length)
    return label, _read_all(envelope.keyring.open_untrusted(blob, sealed_header(length) + label))


def _read_label(source: _Bytes) -> _Reading[bytes]:
    if (yield from source.peek()) != Type.LABEL:
        return b""
    yield from source.take(1)
    label = yield from source.take((yield from source.number(1)))
    if not label:
        raise BadPacket("a stream's label is empty")
    return label


def _read_all(plain: bytes, *, compressed: bool = False) -> StreamMessage:
    source = _Bytes(len(plain))
    source.add(plain)
    message = _advance(_read_plain(source, compressed=compressed))
    if message is None:
        raise BadPacket("a message in a stream ends too early")
    return message


def _read_plain(source: _Bytes, *, compressed: bool = False) -> _Reading[StreamMessage]:
    message_type = yield from source.number(1)
    if message_type == Type.COMPRESS and not compressed:
        data = yield from _read_compressed(source)
        return _read_all(decompress_untrusted(data, MAX_PLAIN), compressed=True)
    if message_type == Type.PUSH_PULL:
        return (yield from _read_push_pull(source))
    if message_type == Type.USER:
        length = read(_UserHeader, (yield from source.item())).length
        return User((yield from source.take(_within(length, MAX_PAYLOAD))))
    if message_type in _KINDS:
        return read(_KINDS[message_type], (yield from source.item()))
    raise BadPacket(f"a stream can't contain a message of type {message_type}")


def _read_push_pull(source: _Bytes) -> _Reading[StreamMessage]:
    header = read(_PushPullHeader, (yield from source.item()))
    _within(header.nodes, MAX_NODES)
    _within(header.state, MAX_PAYLOAD)
    nodes = []
    for _ in range(header.nodes):
        body = yield from source.item()
        with suppress(BadPacket):  # skip only the invalid node
            nodes.append(read(PushNode, body))
    state = yield from source.take(header.state)
    return PushPull(nodes, state, header.join, unreadable=header.nodes - len(nodes))


def _read_compressed(source: _Bytes) -> _Reading[bytes]:
    """Read the data of a compressed message, in the form that all peers write: {Algo: 0, Buf: …}.

    This is the only map that can be large. It is read in pieces, to check the length before all data has arrived.
    """
    if (yield from source.take(len(_COMPRESSED))) != _COMPRESSED:
        raise BadPacket("a stream is compressed in an unknown way")
    marker = yield from source.number(1)
    if 0xA0 <= marker <= 0xBF:
        return (yield from source.take(marker & 0x1F))
    if marker not in _STRING_SIZES:
        raise BadPacket("a part of a stream is not a string")
    length = yield from source.number(_STRING_SIZES[marker], MAX_COMPRESSED)
    return (yield from source.take(length))


def _within(number: int, limit: int) -> int:
    if number > limit:
        raise BadPacket(f"a part of a stream has length {number}; at most {limit} is allowed")
    return number
