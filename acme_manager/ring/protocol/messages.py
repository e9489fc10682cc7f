"""memberlist's messages, and their encoding in packets.

A packet, from the outside in: [checksum] [compression] [compound] message. For the encryption and label around it see
`envelope`, for streams `streams`. Every message is a type byte and a map, except user messages, which are a type byte
and plain bytes.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated

import attrs
import msgspec

from acme_manager.ring.protocol.fields import (
    MAX_META,
    Body,
    BoolField,
    BytesField,
    EndpointField,
    NumberField,
    TextField,
    VersionsField,
    pack,
    read,
    unpack_untrusted,
)
from acme_manager.ring.protocol.lzw import decompress_untrusted
from acme_manager.ring.types import Address, BadPacket, MemberStatus

MAX_INFLATED = 1 << 20  # for all compressed parts of one packet together
MAX_MESSAGES = 1024  # peers pack at most 255
_MAX_LAYERS = 4  # nested compression and compounds; peers use two
_MAX_PART = 0xFFFF
_LZW = 0


class Type(IntEnum):
    """The first byte of every message."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6  # streams only
    COMPOUND = 7  # packets only
    USER = 8
    COMPRESS = 9
    ENCRYPT = 10  # streams only
    NACK = 11
    CRC = 12  # packets only
    ERR = 13  # streams only
    LABEL = 244


class Ping(msgspec.Struct, frozen=True, kw_only=True):
    """A SWIM probe. `node` is the target's name, or empty. The ack goes to `source`, by default to the sender."""

    sequence: Annotated[int, NumberField(b"SeqNo")]
    node: Annotated[str, TextField(b"Node")] = ""
    source: Annotated[Address | None, EndpointField(b"SourceAddr", b"SourcePort", omit=True)] = None
    source_node: Annotated[str, TextField(b"SourceNode", omit=True)] = ""


class IndirectPing(msgspec.Struct, frozen=True, kw_only=True):
    """A request to ping `node` at `target`. `nack` asks for a Nack if that node does not respond."""

    sequence: Annotated[int, NumberField(b"SeqNo")]
    target: Annotated[Address, EndpointField(b"Target", b"Port")]
    node: Annotated[str, TextField(b"Node")] = ""
    nack: Annotated[bool, BoolField(b"Nack")] = False
    source: Annotated[Address | None, EndpointField(b"SourceAddr", b"SourcePort", omit=True)] = None
    source_node: Annotated[str, TextField(b"SourceNode", omit=True)] = ""


@attrs.frozen(kw_only=True)
class Ack:
    """The response to a ping."""

    sequence: Annotated[int, NumberField(b"SeqNo")]
    payload: Annotated[bytes, BytesField(b"Payload", _MAX_PART, nil=True)] = attrs.field(default=b"", repr=False)


class Nack(msgspec.Struct, frozen=True, kw_only=True):
    """A relay's report that the node it pinged has not answered yet."""

    sequence: Annotated[int, NumberField(b"SeqNo")]


class Suspect(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that `node` may be down, because it does not respond to the node `by`."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    node: Annotated[str, TextField(b"Node", required=True)]
    by: Annotated[str, TextField(b"From")]


class Dead(msgspec.Struct, frozen=True, kw_only=True):
    """A claim by the node `by` that `node` is dead. If both names are equal, the node has left."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    node: Annotated[str, TextField(b"Node", required=True)]
    by: Annotated[str, TextField(b"From")]


class Alive(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that `node` is alive at `address`. `vsn` always has six bytes."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    node: Annotated[str, TextField(b"Node", required=True)]
    address: Annotated[Address, EndpointField(b"Addr", b"Port")]
    meta: Annotated[bytes, BytesField(b"Meta", MAX_META)] = b""
    vsn: Annotated[bytes, VersionsField(b"Vsn")]


@attrs.frozen
class User:
    """A memberlist user message: an opaque payload for the election or the shared map."""

    payload: bytes = attrs.field(repr=False)


class PushNode(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's view of one node in a push/pull exchange. `vsn` always has six bytes."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    name: Annotated[str, TextField(b"Name", required=True)]
    address: Annotated[Address, EndpointField(b"Addr", b"Port")]
    meta: Annotated[bytes, BytesField(b"Meta", MAX_META)] = b""
    vsn: Annotated[bytes, VersionsField(b"Vsn")]
    status: Annotated[MemberStatus, NumberField(b"State", 2, into=MemberStatus)] = MemberStatus.ALIVE


class Err(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's error response to a stream that it could not read."""

    error: Annotated[str, TextField(b"Error", 1024)]


class UnreadablePart(msgspec.Struct, frozen=True):
    """An unreadable part of a compound message.

    The other parts are still processed, so that one node's invalid name does not cause acks to be lost.
    """

    reason: str


Message = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | User | UnreadablePart
Mapped = Ping | IndirectPing | Ack | Nack | Suspect | Alive | Dead | Err

_TYPES: dict[type, Type] = {
    Ping: Type.PING,
    IndirectPing: Type.INDIRECT_PING,
    Ack: Type.ACK,
    Nack: Type.NACK,
    Suspect: Type.SUSPECT,
    Alive: Type.ALIVE,
    Dead: Type.DEAD,
    Err: Type.ERR,
}
_KINDS: dict[int, type[Message]] = {
    message_type: message_class for message_class, message_type in _TYPES.items() if message_class is not Err
}


class _Compressed(msgspec.Struct, frozen=True):
    algorithm: Annotated[int, NumberField(b"Algo", 8)]
    data: Annotated[bytes, BytesField(b"Buf", _MAX_PART)]


def encode(message: Mapped | User) -> bytes:
    """Encode a single message. Raises ValueError for values that a peer could not read."""
    if isinstance(message, User):
        return bytes([Type.USER]) + message.payload
    return bytes([_TYPES[type(message)]]) + pack(message)


def compound(parts: Sequence[bytes]) -> bytes:
    """Pack up to 255 messages, of at most 65,535 bytes each, into one packet. A single message is not wrapped."""
    if len(parts) == 1:
        return parts[0]
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return bytes([Type.COMPOUND, len(parts)]) + lengths + b"".join(parts)


def parse_untrusted(packet: bytes) -> list[Message]:
    """Parse the messages of a decrypted packet. Raises only BadPacket, whatever the input.

    An error in the outer layers (checksum, compression, compound lengths) rejects the whole packet. An unreadable part
    within a compound becomes an UnreadableCompoundPart.
    """
    if packet[:1] == bytes([Type.CRC]):
        checksum = packet[1:5]
        packet = packet[5:]
        if zlib.crc32(packet).to_bytes(4, "big") != checksum:
            raise BadPacket("the packet does not match its checksum")
    parser = _Unwrapping()
    parser.unwrap(packet, 0)
    return parser.messages


class _TooMuch(BadPacket):
    """The packet as a whole exceeds a limit, so all of its parts are rejected."""


class _Unwrapping:
    """Parses nested compound and compressed messages, and enforces the limits of the whole packet."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self._room = MAX_INFLATED

    def unwrap(self, octets: bytes, layers: int) -> None:
        if layers > _MAX_LAYERS:
            raise _TooMuch("the packet has too many layers")
        if not octets:
            raise BadPacket("a message is missing")
        message_type = octets[0]
        if message_type == Type.COMPOUND:
            self._take_apart(octets, layers)
        elif message_type == Type.COMPRESS:
            self.unwrap(self._inflate(octets), layers + 1)
        elif message_type == Type.USER:
            self._add(User(octets[1:]))
        elif message_type in _KINDS:
            self._add(read(_KINDS[message_type], _body(octets)))
        else:
            raise BadPacket(f"a packet can't contain a message of type {message_type}")

    def _take_apart(self, octets: bytes, layers: int) -> None:
        start = 2 + 2 * octets[1] if len(octets) > 1 else 2
        lengths = [int.from_bytes(octets[offset : offset + 2], "big") for offset in range(2, start, 2)]
        if start + sum(lengths) != len(octets):
            raise BadPacket("the parts of a compound do not add up to its length")
        for length in lengths:
            try:
                self.unwrap(octets[start : start + length], layers + 1)
            except _TooMuch:
                raise
            except BadPacket as error:
                self._add(UnreadablePart(str(error)))
            start += length

    def _inflate(self, octets: bytes) -> bytes:
        compressed = read(_Compressed, _body(octets))
        if compressed.algorithm != _LZW:
            raise BadPacket(f"the packet is compressed with an unknown algorithm: {compressed.algorithm}")
        # The budget stays 0 if decompression fails, because a single failure may have used all of it.
        remaining_bytes = self._room
        self._room = 0
        decompressed = decompress_untrusted(compressed.data, remaining_bytes)
        self._room = remaining_bytes - len(decompressed)
        return decompressed

    def _add(self, message: Message) -> None:
        if len(self.messages) == MAX_MESSAGES:
            raise _TooMuch(f"the packet has more than {MAX_MESSAGES} messages")
        self.messages.append(message)


def _body(octets: bytes) -> Body:
    unpacked = unpack_untrusted(octets[1:])
    if unpacked is None:
        raise BadPacket("a message ends too early")
    return unpacked[0]
