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

from acme_manager.ring.types import Address, BadPacket

MAX_NAME = 255  # no host name is longer
MAX_META = 512  # memberlist's limit
VSN_SIZE = 6
MAX_ITEM = 4096  # of a single msgpack map; the longest that this node writes has about 1,300

# A peer's msgpack may announce any length before the data arrives, and the decoder allocates that much at once.
_BOUNDS = {"max_array_len": 64, "max_map_len": 64, "raw": True, "strict_map_key": False}

Body = Mapping[object, object]
Record = TypeVar("Record")


class Field(Protocol):
    """Encodes and decodes one message attribute in a msgpack map. Some attributes take two keys."""

    def write(self, value: Any) -> Iterable[tuple[bytes, object]]:
        """Return the map entries. Raises ValueError for values that a peer could not read."""

    def read(self, body: Body) -> Any:
        """Return the attribute's value, or its zero value if missing. Raises BadPacket."""


@attrs.frozen
class NumberField(Field):
    """An unsigned integer of `bits` bits. It is converted to `value_type`, which must accept all such values."""

    key: bytes
    bits: int = 32
    into: type[int] = int

    @override
    def write(self, value: int) -> Iterator[tuple[bytes, object]]:
        if not 0 <= value < 1 << self.bits:
            raise ValueError(f"{self.key.decode()} {value} does not fit into {self.bits} bits")
        yield self.key, value

    @override
    def read(self, body: Body) -> int:
        value = body.get(self.key)
        if value is None:
            return self.into(0)
        if type(value) is not int or not 0 <= value < 1 << self.bits:
            raise BadPacket(f"{self.key.decode()} is not an unsigned {self.bits}-bit number")
        return self.into(value)


@attrs.frozen
class BoolField(Field):
    """A boolean."""

    key: bytes

    @override
    def write(self, value: bool) -> Iterator[tuple[bytes, object]]:
        yield self.key, value

    @override
    def read(self, body: Body) -> bool:
        value = body.get(self.key)
        if value not in (None, False, True):  # 0 and 1 equal False and True
            raise BadPacket(f"{self.key.decode()} is neither true nor false")
        return bool(value)


@attrs.frozen
class BytesField(Field):
    """A byte string of at most `limit` bytes. `empty_as_nil` writes an empty string as nil, as peers do."""

    key: bytes
    limit: int
    nil: bool = False

    @override
    def write(self, value: bytes) -> Iterator[tuple[bytes, object]]:
        if len(value) > self.limit:
            raise ValueError(f"{self.key.decode()} has {len(value)} bytes; at most {self.limit} are allowed")
        yield self.key, None if self.nil and not value else value

    @override
    def read(self, body: Body) -> bytes:
        return _octets(body, self.key, self.limit)


@attrs.frozen
class TextField(Field):
    """UTF-8 text. A `required` field must not be empty; `omit_if_empty` leaves an empty field out."""

    key: bytes
    limit: int = MAX_NAME
    required: bool = False
    omit: bool = False

    @override
    def write(self, value: str) -> Iterator[tuple[bytes, object]]:
        octets = value.encode()
        if len(octets) > self.limit or (self.required and not octets):
            raise ValueError(
                f"{self.key.decode()} has {len(octets)} bytes instead of {int(self.required)} to {self.limit}"
            )
        if octets or not self.omit:
            yield self.key, octets

    @override
    def read(self, body: Body) -> str:
        octets = _octets(body, self.key, self.limit)
        if self.required and not octets:
            raise BadPacket(f"{self.key.decode()} is missing")
        try:
            return octets.decode()
        except UnicodeDecodeError as error:
            raise BadPacket(f"{self.key.decode()} is not UTF-8 text") from error


@attrs.frozen
class VersionsField(Field):
    """A node's six protocol versions. Only this class checks their number, when encoding and when decoding.

    A message with fewer versions would crash every peer with memberlist 0.5 or older. Longer values are truncated, as
    those peers do.
    """

    key: bytes

    @override
    def write(self, value: bytes) -> Iterator[tuple[bytes, object]]:
        if len(value) != VSN_SIZE:
            raise ValueError(f"{self.key.decode()} has {len(value)} bytes instead of {VSN_SIZE}")
        yield self.key, value

    @override
    def read(self, body: Body) -> bytes:
        value = _octets(body, self.key, MAX_NAME)
        if len(value) < VSN_SIZE:
            raise BadPacket(f"{self.key.decode()} has {len(value)} bytes instead of {VSN_SIZE}")
        return value[:VSN_SIZE]


@attrs.frozen
class EndpointField(Field):
    """An IP address and a port, under two keys. If `optional`, both may be missing, which decodes to None."""

    host: bytes
    port: bytes
    omit: bool = False

    @override
    def write(self, value: Address | None) -> Iterator[tuple[bytes, object]]:
        if value is None:
            if not self.omit:
                raise ValueError(f"{self.host.decode()} is missing")
            return
        host, port = value
        yield self.host, _packed(host)
        yield from NumberField(self.port, 16).write(port)

    @override
    def read(self, body: Body) -> Address | None:
        """Decode the address. IPv4-mapped IPv6 becomes IPv4. A port of 0 is kept, unless `optional` is set."""
        packed = _octets(body, self.host, 16)
        port = NumberField(self.port, 16).read(body)
        if self.omit and not (packed and port):
            return None
        try:
            return _host(packed), port
        except ValueError as error:
            raise BadPacket(f"{self.host.decode()} is not an IP address") from error


@lru_cache(maxsize=4096)
def _packed(host: str) -> bytes:
    return ipaddress.ip_address(host).packed


@lru_cache(maxsize=4096)
def _host(packed: bytes) -> str:
    address = ipaddress.ip_address(packed)
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return str(mapped or address)


def pack(record: Any, kind: type[Any] | None = None) -> bytes:
    """Encode a record as a msgpack map, using the field annotations of `record_type` or of its own class.

    Raises ValueError for values that a peer could not read.
    """
    pairs = [pair for name, field in _fields(kind or type(record)) for pair in field.write(getattr(record, name))]
    return msgpack.packb(dict(sorted(pairs)), use_bin_type=False)  # type: ignore[no-any-return]


def read(kind: type[Record], body: Body) -> Record:
    """Create a `record_type` instance from a msgpack map. Raises BadPacket."""
    return kind(**{name: field.read(body) for name, field in _fields(kind)})


def unpack_untrusted(octets: bytes | memoryview) -> tuple[Body, int] | None:
    """Return the msgpack map at the start of `octets` and its length, or None if incomplete. Raises BadPacket."""
    if not octets:
        return None
    unpacker = msgpack.Unpacker(**_BOUNDS, max_buffer_size=len(octets))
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


def _octets(body: Body, key: bytes, limit: int) -> bytes:
    value = body.get(key)
    if value is None:
        return b""
    if isinstance(value, list) and all(type(octet) is int and 0 <= octet < 256 for octet in value):
        value = bytes(value)  # some encoders write byte slices this way
    if isinstance(value, str):
        value = value.encode()
    if not isinstance(value, bytes):
        raise BadPacket(f"{key.decode()} is not a string")
    if len(value) > limit:
        raise BadPacket(f"{key.decode()} has {len(value)} bytes; at most {limit} are allowed")
    return value


def _fields(kind: type[Any]) -> tuple[tuple[str, Field], ...]:
    if kind not in _known:
        hints = get_type_hints(kind, include_extras=True)
        _known[kind] = tuple((name, hint.__metadata__[0]) for name, hint in hints.items())
    return _known[kind]


_known: dict[type[Any], tuple[tuple[str, Field], ...]] = {}
