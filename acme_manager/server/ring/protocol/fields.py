"""memberlist's dialect of msgpack, and the types of fields in its messages.

The dialect is msgpack from before 2013: text and byte strings are both "raw", and a structure is a map keyed by field
name, in alphabetical order. Reading is lenient about what a peer may choose (any width of integer, any kind of string,
unknown fields, missing fields, nil) and strict about the values that a field can hold. Writing is strict throughout: a
value that a peer could not hold is a bug of ours and raises ValueError.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Protocol, TypeVar, get_type_hints

import attrs
import msgpack
from typing_extensions import override

from acme_manager.server.ring.types import Address, BadPacket

MAX_NAME_BYTES = 255  # no host name is longer
MAX_META_BYTES = 512  # memberlist's limit
VSN_BYTES = 6
MAX_MAP_BYTES = 4096  # of a single msgpack map; the longest that this node writes has about 1,300

# A peer's msgpack may announce any length before the data arrives, and the decoder allocates that much at once.
_UNPACKER_OPTIONS = {"max_array_len": 64, "max_map_len": 64, "raw": True, "strict_map_key": False}

MsgpackMap = Mapping[object, object]
Record = TypeVar("Record")


class MsgpackField(Protocol):
    """Encodes and decodes one message attribute in a msgpack map. Some attributes take two keys."""

    def encode(self, value: Any) -> Iterable[tuple[bytes, object]]:
        """Return the map entries. Raises ValueError for values that a peer could not read."""

    def decode(self, body: MsgpackMap) -> Any:
        """Return the attribute's value, or its zero value if missing. Raises BadPacket."""


@attrs.frozen
class NumberField(MsgpackField):
    """An unsigned integer of `bits` bits. It is converted to `value_type`, which must accept all such values."""

    key: bytes
    bits: int = 32
    value_type: type[int] = int

    @override
    def encode(self, value: int) -> Iterator[tuple[bytes, object]]:
        if not 0 <= value < 1 << self.bits:
            raise ValueError(f"{self.key.decode()} {value} does not fit into {self.bits} bits")
        yield self.key, value

    @override
    def decode(self, body: MsgpackMap) -> int:
        value = body.get(self.key)
        if value is None:
            return self.value_type(0)
        if type(value) is not int or not 0 <= value < 1 << self.bits:
            raise BadPacket(f"{self.key.decode()} is not an unsigned {self.bits}-bit number")
        return self.value_type(value)


@attrs.frozen
class BoolField(MsgpackField):
    """A boolean."""

    key: bytes

    @override
    def encode(self, value: bool) -> Iterator[tuple[bytes, object]]:
        yield self.key, value

    @override
    def decode(self, body: MsgpackMap) -> bool:
        value = body.get(self.key)
        if value not in (None, False, True):  # 0 and 1 equal False and True
            raise BadPacket(f"{self.key.decode()} is neither true nor false")
        return bool(value)


@attrs.frozen
class BytesField(MsgpackField):
    """A byte string of at most `limit` bytes. `empty_as_nil` writes an empty string as nil, as peers do."""

    key: bytes
    limit: int
    empty_as_nil: bool = False

    @override
    def encode(self, value: bytes) -> Iterator[tuple[bytes, object]]:
        if len(value) > self.limit:
            raise ValueError(f"{self.key.decode()} has {len(value)} bytes; at most {self.limit} are allowed")
        yield self.key, None if self.empty_as_nil and not value else value

    @override
    def decode(self, body: MsgpackMap) -> bytes:
        return _read_bytes_field(body, self.key, self.limit)


@attrs.frozen
class TextField(MsgpackField):
    """UTF-8 text. A `required` field must not be empty; `omit_if_empty` leaves an empty field out."""

    key: bytes
    limit: int = MAX_NAME_BYTES
    required: bool = False
    omit_if_empty: bool = False

    @override
    def encode(self, value: str) -> Iterator[tuple[bytes, object]]:
        octets = value.encode()
        if len(octets) > self.limit or (self.required and not octets):
            raise ValueError(
                f"{self.key.decode()} has {len(octets)} bytes instead of {int(self.required)} to {self.limit}"
            )
        if octets or not self.omit_if_empty:
            yield self.key, octets

    @override
    def decode(self, body: MsgpackMap) -> str:
        octets = _read_bytes_field(body, self.key, self.limit)
        if self.required and not octets:
            raise BadPacket(f"{self.key.decode()} is missing")
        try:
            return octets.decode()
        except UnicodeDecodeError as error:
            raise BadPacket(f"{self.key.decode()} is not UTF-8 text") from error


@attrs.frozen
class VersionsField(MsgpackField):
    """A node's six protocol versions. Only this class checks their number, when encoding and when decoding.

    A message with fewer versions would crash every peer with memberlist 0.5 or older. Longer values are truncated, as
    those peers do.
    """

    key: bytes

    @override
    def encode(self, value: bytes) -> Iterator[tuple[bytes, object]]:
        if len(value) != VSN_BYTES:
            raise ValueError(f"{self.key.decode()} has {len(value)} bytes instead of {VSN_BYTES}")
        yield self.key, value

    @override
    def decode(self, body: MsgpackMap) -> bytes:
        value = _read_bytes_field(body, self.key, MAX_NAME_BYTES)
        if len(value) < VSN_BYTES:
            raise BadPacket(f"{self.key.decode()} has {len(value)} bytes instead of {VSN_BYTES}")
        return value[:VSN_BYTES]


@attrs.frozen
class EndpointField(MsgpackField):
    """An IP address and a port, under two keys. If `optional`, both may be missing, which decodes to None."""

    host_key: bytes
    port_key: bytes
    optional: bool = False

    @override
    def encode(self, value: Address | None) -> Iterator[tuple[bytes, object]]:
        if value is None:
            if not self.optional:
                raise ValueError(f"{self.host_key.decode()} is missing")
            return
        host, port = value
        yield self.host_key, _pack_ip_address(host)
        yield from NumberField(self.port_key, 16).encode(port)

    @override
    def decode(self, body: MsgpackMap) -> Address | None:
        """Decode the address. IPv4-mapped IPv6 becomes IPv4. A port of 0 is kept, unless `optional` is set."""
        packed = _read_bytes_field(body, self.host_key, 16)
        port = NumberField(self.port_key, 16).decode(body)
        if self.optional and not (packed and port):
            return None
        try:
            return _unpack_ip_address(packed), port
        except ValueError as error:
            raise BadPacket(f"{self.host_key.decode()} is not an IP address") from error


@lru_cache(maxsize=4096)
def _pack_ip_address(host: str) -> bytes:
    return ipaddress.ip_address(host).packed


@lru_cache(maxsize=4096)
def _unpack_ip_address(packed: bytes) -> str:
    address = ipaddress.ip_address(packed)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def pack_record(record: Any, record_type: type[Any] | None = None) -> bytes:
    """Encode a record as a msgpack map, using the field annotations of `record_type` or of its own class.

    Raises ValueError for values that a peer could not read.
    """
    pairs = [
        pair
        for name, field in _get_annotated_fields(record_type or type(record))
        for pair in field.encode(getattr(record, name))
    ]
    return msgpack.packb(dict(sorted(pairs)), use_bin_type=False)  # type: ignore[no-any-return]


def decode_record(record_type: type[Record], body: MsgpackMap) -> Record:
    """Create a `record_type` instance from a msgpack map. Raises BadPacket."""
    return record_type(**{name: field.decode(body) for name, field in _get_annotated_fields(record_type)})


def unpack_map_untrusted(octets: bytes | memoryview) -> tuple[MsgpackMap, int] | None:
    """Return the msgpack map at the start of `octets` and its length, or None if incomplete. Raises BadPacket."""
    if not octets:
        return None
    unpacker = msgpack.Unpacker(**_UNPACKER_OPTIONS, max_buffer_size=len(octets))
    unpacker.feed(octets)
    try:
        body = unpacker.unpack()
    except msgpack.OutOfData:
        return None
    except (msgpack.UnpackException, ValueError, TypeError, OverflowError, RecursionError) as error:
        raise BadPacket("the data after the type is not msgpack") from error
    if not isinstance(body, dict):
        raise BadPacket("the data after the type is not a msgpack map")
    return body, unpacker.tell()


def _read_bytes_field(body: MsgpackMap, key: bytes, max_bytes: int) -> bytes:
    value = body.get(key)
    if value is None:
        return b""
    if isinstance(value, list) and all(type(octet) is int and 0 <= octet < 256 for octet in value):
        value = bytes(value)  # some encoders write byte slices this way
    if isinstance(value, str):
        value = value.encode()
    if not isinstance(value, bytes):
        raise BadPacket(f"{key.decode()} is not a string")
    if len(value) > max_bytes:
        raise BadPacket(f"{key.decode()} has {len(value)} bytes; at most {max_bytes} are allowed")
    return value


def _get_annotated_fields(record_type: type[Any]) -> tuple[tuple[str, MsgpackField], ...]:
    if record_type not in _fields_by_type:
        hints = get_type_hints(record_type, include_extras=True)
        _fields_by_type[record_type] = tuple((name, hint.__metadata__[0]) for name, hint in hints.items())
    return _fields_by_type[record_type]


_fields_by_type: dict[type[Any], tuple[tuple[str, MsgpackField], ...]] = {}
