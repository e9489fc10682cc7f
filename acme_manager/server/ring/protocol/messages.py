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

from acme_manager.server.ring.protocol.fields import (
    MAX_META_BYTES,
    BoolField,
    BytesField,
    EndpointField,
    MsgpackMap,
    NumberField,
    TextField,
    VersionsField,
    decode_record,
    pack_record,
    unpack_map_untrusted,
)
from acme_manager.server.ring.protocol.lzw import decompress_untrusted
from acme_manager.server.ring.types import Address, BadPacket, MemberStatus

MAX_DECOMPRESSED_BYTES = 1 << 20  # for all compressed parts of one packet together
MAX_MESSAGES_PER_PACKET = 1024  # peers pack at most 255
_MAX_NESTING_DEPTH = 4  # nested compression and compounds; peers use two
_MAX_PART_BYTES = 0xFFFF
_LZW_ALGORITHM = 0


class MessageType(IntEnum):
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
    source: Annotated[Address | None, EndpointField(b"SourceAddr", b"SourcePort", optional=True)] = None
    source_node: Annotated[str, TextField(b"SourceNode", omit_if_empty=True)] = ""


class IndirectPing(msgspec.Struct, frozen=True, kw_only=True):
    """A request to ping `node` at `target`. `nack` asks for a Nack if that node does not respond."""

    sequence: Annotated[int, NumberField(b"SeqNo")]
    target: Annotated[Address, EndpointField(b"Target", b"Port")]
    node: Annotated[str, TextField(b"Node")] = ""
    nack: Annotated[bool, BoolField(b"Nack")] = False
    source: Annotated[Address | None, EndpointField(b"SourceAddr", b"SourcePort", optional=True)] = None
    source_node: Annotated[str, TextField(b"SourceNode", omit_if_empty=True)] = ""


@attrs.frozen(kw_only=True)
class Ack:
    """The response to a ping."""

    sequence: Annotated[int, NumberField(b"SeqNo")]
    payload: Annotated[bytes, BytesField(b"Payload", _MAX_PART_BYTES, empty_as_nil=True)] = attrs.field(
        default=b"", repr=False
    )


class Nack(msgspec.Struct, frozen=True, kw_only=True):
    """A relay's report that the node it pinged has not answered yet."""

    sequence: Annotated[int, NumberField(b"SeqNo")]


class SuspectMessage(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that `node` may be down, because it does not respond to the node `by`."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    node: Annotated[str, TextField(b"Node", required=True)]
    by: Annotated[str, TextField(b"From")]


class DeadMessage(msgspec.Struct, frozen=True, kw_only=True):
    """A claim by the node `by` that `node` is dead. If both names are equal, the node has left."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    node: Annotated[str, TextField(b"Node", required=True)]
    by: Annotated[str, TextField(b"From")]


class AliveMessage(msgspec.Struct, frozen=True, kw_only=True):
    """A claim that `node` is alive at `address`. `vsn` always has six bytes."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    node: Annotated[str, TextField(b"Node", required=True)]
    address: Annotated[Address, EndpointField(b"Addr", b"Port")]
    meta: Annotated[bytes, BytesField(b"Meta", MAX_META_BYTES)] = b""
    vsn: Annotated[bytes, VersionsField(b"Vsn")]


@attrs.frozen
class User:
    """A memberlist user message: an opaque payload for the election or the shared map."""

    payload: bytes = attrs.field(repr=False)


class PushPullNodeState(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's view of one node in a push/pull exchange. `vsn` always has six bytes."""

    incarnation: Annotated[int, NumberField(b"Incarnation")]
    name: Annotated[str, TextField(b"Name", required=True)]
    address: Annotated[Address, EndpointField(b"Addr", b"Port")]
    meta: Annotated[bytes, BytesField(b"Meta", MAX_META_BYTES)] = b""
    vsn: Annotated[bytes, VersionsField(b"Vsn")]
    status: Annotated[MemberStatus, NumberField(b"State", 2, value_type=MemberStatus)] = MemberStatus.ALIVE


class Err(msgspec.Struct, frozen=True, kw_only=True):
    """A peer's error response to a stream that it could not read."""

    error: Annotated[str, TextField(b"Error", 1024)]


class UnreadableCompoundPart(msgspec.Struct, frozen=True):
    """An unreadable part of a compound message.

    The other parts are still processed, so that one node's invalid name does not cause acks to be lost.
    """

    reason: str


Message = Ping | IndirectPing | Ack | Nack | SuspectMessage | AliveMessage | DeadMessage | User | UnreadableCompoundPart
MsgpackMessage = Ping | IndirectPing | Ack | Nack | SuspectMessage | AliveMessage | DeadMessage | Err

_TYPE_BY_CLASS: dict[type, MessageType] = {
    Ping: MessageType.PING,
    IndirectPing: MessageType.INDIRECT_PING,
    Ack: MessageType.ACK,
    Nack: MessageType.NACK,
    SuspectMessage: MessageType.SUSPECT,
    AliveMessage: MessageType.ALIVE,
    DeadMessage: MessageType.DEAD,
    Err: MessageType.ERR,
}
_CLASS_BY_TYPE: dict[int, type[Message]] = {
    message_type: message_class for message_class, message_type in _TYPE_BY_CLASS.items() if message_class is not Err
}


class _CompressedMessage(msgspec.Struct, frozen=True):
    algorithm: Annotated[int, NumberField(b"Algo", 8)]
    data: Annotated[bytes, BytesField(b"Buf", _MAX_PART_BYTES)]


def encode_message(message: MsgpackMessage | User) -> bytes:
    """Encode a single message. Raises ValueError for values that a peer could not read."""
    if isinstance(message, User):
        return bytes([MessageType.USER]) + message.payload
    return bytes([_TYPE_BY_CLASS[type(message)]]) + pack_record(message)


def encode_compound_packet(parts: Sequence[bytes]) -> bytes:
    """Pack up to 255 messages, of at most 65,535 bytes each, into one packet. A single message is not wrapped."""
    if len(parts) == 1:
        return parts[0]
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return bytes([MessageType.COMPOUND, len(parts)]) + lengths + b"".join(parts)


def parse_packet_untrusted(packet: bytes) -> list[Message]:
    """Parse the messages of a decrypted packet. Raises only BadPacket, whatever the input.

    An error in the outer layers (checksum, compression, compound lengths) rejects the whole packet. An unreadable part
    within a compound becomes an UnreadableCompoundPart.
    """
    if packet[:1] == bytes([MessageType.CRC]):
        checksum = packet[1:5]
        packet = packet[5:]
        if zlib.crc32(packet).to_bytes(4, "big") != checksum:
            raise BadPacket("the packet does not match its checksum")
    parser = _PacketParser()
    parser.parse_message(packet, 0)
    return parser.messages


class _PacketLimitExceeded(BadPacket):
    """The packet as a whole exceeds a limit, so all of its parts are rejected."""


class _PacketParser:
    """Parses nested compound and compressed messages, and enforces the limits of the whole packet."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self._remaining_bytes = MAX_DECOMPRESSED_BYTES

    def parse_message(self, octets: bytes, depth: int) -> None:
        if depth > _MAX_NESTING_DEPTH:
            raise _PacketLimitExceeded("the packet has too many layers")
        if not octets:
            raise BadPacket("a message is missing")
        message_type = octets[0]
        if message_type == MessageType.COMPOUND:
            self._parse_compound(octets, depth)
        elif message_type == MessageType.COMPRESS:
            self.parse_message(self._decompress(octets), depth + 1)
        elif message_type == MessageType.USER:
            self._append_message(User(octets[1:]))
        elif message_type in _CLASS_BY_TYPE:
            self._append_message(decode_record(_CLASS_BY_TYPE[message_type], _unpack_message_body(octets)))
        else:
            raise BadPacket(f"a packet can't contain a message of type {message_type}")

    def _parse_compound(self, octets: bytes, depth: int) -> None:
        start = 2 + 2 * octets[1] if len(octets) > 1 else 2
        lengths = [int.from_bytes(octets[offset : offset + 2], "big") for offset in range(2, start, 2)]
        if start + sum(lengths) != len(octets):
            raise BadPacket("the parts of a compound do not add up to its length")
        for length in lengths:
            try:
                self.parse_message(octets[start : start + length], depth + 1)
            except _PacketLimitExceeded:
                raise
            except BadPacket as error:
                self._append_message(UnreadableCompoundPart(str(error)))
            start += length

    def _decompress(self, octets: bytes) -> bytes:
        compressed = decode_record(_CompressedMessage, _unpack_message_body(octets))
        if compressed.algorithm != _LZW_ALGORITHM:
            raise BadPacket(f"the packet is compressed with an unknown algorithm: {compressed.algorithm}")
        # The budget stays 0 if decompression fails, because a single failure may have used all of it.
        remaining_bytes = self._remaining_bytes
        self._remaining_bytes = 0
        decompressed = decompress_untrusted(compressed.data, remaining_bytes)
        self._remaining_bytes = remaining_bytes - len(decompressed)
        return decompressed

    def _append_message(self, message: Message) -> None:
        if len(self.messages) == MAX_MESSAGES_PER_PACKET:
            raise _PacketLimitExceeded(f"the packet has more than {MAX_MESSAGES_PER_PACKET} messages")
        self.messages.append(message)


def _unpack_message_body(octets: bytes) -> MsgpackMap:
    unpacked = unpack_map_untrusted(octets[1:])
    if unpacked is None:
        raise BadPacket("a message ends too early")
    return unpacked[0]
