"""Entries of the replicated map, and their wire format.

There are two key spaces. Member keys, `member/<name>/...`, are written only by that member, and stamped with its start
counter and its own sequence. All other keys are written by the leader, and stamped with its term. Stamps are only
compared under the same key, so the two kinds never mix.

A gossip packet is the byte PayloadKind.ENTRIES, then a msgpack array of `[key, [term, sequence], value or nil]`.
Readers ignore further elements of an entry, which later versions may add. An entry that is too long for a packet is
left to delta sync.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from hashlib import blake2b
from typing import Annotated, TypeVar

import msgspec

from acme_manager.domain.limits import sizes
from acme_manager.server.ring.types import BadPacket

MAX_KEY_BYTES = sizes.MAX_MAP_KEY_BYTES
MAX_VALUE_BYTES = sizes.MAX_MAP_ENTRY_BYTES
MAX_MESSAGE_BYTES = 1024 * 1024  # for reading; the messages that this node writes are far smaller

_ENTRY_OVERHEAD_BYTES = 32  # by which an encoded entry may exceed its key and value
_MEMBER_KEY_PREFIX = "member/"

T = TypeVar("T")
_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
_MAX_OUT_OF_ORDER_STAMPS = 10_000  # above this, only a sync closes the gaps


class Stamp(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The position of a write in the order of all writes: by term (or start of the writer), then by sequence."""

    term: _Count
    sequence: _Count


ZERO_STAMP = Stamp(0, 0)  # before every write


class SharedMapEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One write. A `value` of None is a tombstone. Raises ValueError if the key or value exceeds the limits."""

    key: str
    stamp: Stamp
    value: Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE_BYTES)] | None

    def __post_init__(self) -> None:
        if not 0 < key_size_bytes(self.key) <= MAX_KEY_BYTES:
            raise ValueError(
                f"a key of the shared map must have 1 to {MAX_KEY_BYTES} bytes, not {key_size_bytes(self.key)}"
            )
        if self.value is not None and len(self.value) > MAX_VALUE_BYTES:
            raise ValueError(
                f"the value of {self.key!r} has {len(self.value)} bytes; at most {MAX_VALUE_BYTES} are allowed"
            )

    @property
    def max_encoded_bytes(self) -> int:
        """An upper bound for the bytes of the encoded entry."""
        return _ENTRY_OVERHEAD_BYTES + key_size_bytes(self.key) + len(self.value or b"")

    def supersedes(self, other: SharedMapEntry) -> bool:
        """Return True if this entry wins over another entry with the same key.

        A stamp belongs to a single write, so a tie indicates a fault. Then a deletion wins, else the larger value. The
        rule is arbitrary, but the same on every node.
        """
        if self.stamp != other.stamp:
            return self.stamp > other.stamp
        return (self.value is None, self.value or b"") > (other.value is None, other.value or b"")


def key_size_bytes(key: str) -> int:
    """Return a key's length in UTF-8 bytes. Raises UnicodeEncodeError, which is a ValueError, for lone surrogates."""
    return len(key) if key.isascii() else len(key.encode())


def is_member_key(key: str) -> bool:
    """Return whether a key belongs to a member, not to the leader."""
    return key.startswith(_MEMBER_KEY_PREFIX)


encode_map_message = msgspec.msgpack.Encoder().encode
"""Encodes entries and delta sync messages, without their PayloadKind byte."""
ENTRIES_DECODER = msgspec.msgpack.Decoder(list[SharedMapEntry])


def parse_map_message_untrusted(decoder: msgspec.msgpack.Decoder[T], body: bytes) -> T:
    """Decode a peer's shared map message. Raises only BadPacket."""
    if len(body) > MAX_MESSAGE_BYTES:
        raise BadPacket(f"not about the shared map: {len(body)} bytes; at most {MAX_MESSAGE_BYTES} are allowed")
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadPacket(f"not about the shared map: {error}") from error


class StampGapDetector:
    """Detects missing writes by gaps in the leader's consecutive sequence numbers. Gossip or a sync closes the gaps.

    Only the leader knows the first sequence number of its term, so `mark_complete_until` must be called in each term.
    """

    def __init__(self) -> None:
        self.complete_until = ZERO_STAMP
        self._out_of_order: set[Stamp] = set()

    def record_arrival(self, stamp: Stamp) -> None:
        """Record that an entry with this stamp has arrived."""
        if stamp <= self.complete_until:
            return
        if len(self._out_of_order) < _MAX_OUT_OF_ORDER_STAMPS:
            self._out_of_order.add(stamp)
        self._advance_over_consecutive_stamps()

    def mark_complete_until(self, last_stamp: Stamp) -> None:
        """Record that the local map has every write up to a stamp, even if their arrival was not recorded."""
        self.complete_until = max(self.complete_until, last_stamp)
        self._out_of_order = {stamp for stamp in self._out_of_order if stamp > self.complete_until}
        self._advance_over_consecutive_stamps()

    def _advance_over_consecutive_stamps(self) -> None:
        while (next_stamp := Stamp(self.complete_until.term, self.complete_until.sequence + 1)) in self._out_of_order:
            self._out_of_order.discard(next_stamp)
            self.complete_until = next_stamp


BUCKET_COUNT = 256
BUCKET_SUMS_BYTES = BUCKET_COUNT * 8

_bucket_sums_struct = struct.Struct(f">{BUCKET_COUNT}Q")
_stamp_struct = struct.Struct(">QQ")


def hash_key_to_bucket(key: str) -> int:
    """Return a key's bucket, which is the same on every node."""
    return zlib.crc32(key.encode()) % BUCKET_COUNT


def compute_entry_fingerprint(entry: SharedMapEntry) -> int:
    """Return 64 bits that differ for any other key, stamp or value."""
    stamp = _stamp_struct.pack(entry.stamp.term, entry.stamp.sequence)
    value = b"-" if entry.value is None else b"+%d:%b" % (len(entry.value), entry.value)
    return int.from_bytes(blake2b(stamp + value + entry.key.encode(), digest_size=8).digest())


class SharedMapDigest:
    """An incremental digest of the map, whose update cost does not depend on the map's size.

    Keys fall into 256 buckets. A bucket's digest is the sum, modulo 2^64, of one 64-bit number per entry, so an entry
    can be removed the same way as it was added. Equal digests mean equal entries, except for a chance of one in 2^64.
    The sums offer no protection against attackers, but only members with the gossip key can send entries.
    """

    def __init__(self) -> None:
        self._sums = [0] * BUCKET_COUNT

    def add(self, entry: SharedMapEntry) -> None:
        """Add an entry."""
        self._add_to_bucket_sum(entry.key, compute_entry_fingerprint(entry))

    def discard(self, entry: SharedMapEntry) -> None:
        """Remove an entry that was added before."""
        self._add_to_bucket_sum(entry.key, -compute_entry_fingerprint(entry))

    def _add_to_bucket_sum(self, key: str, delta: int) -> None:
        bucket = hash_key_to_bucket(key)
        self._sums[bucket] = (self._sums[bucket] + delta) % 2**64

    def compute_root_hash(self, horizon: Stamp) -> bytes:
        """Return an eight-byte hash of all entries and the tombstone horizon (see store.py)."""
        hasher = blake2b(self.encode_bucket_sums(), digest_size=8)
        hasher.update(_stamp_struct.pack(horizon.term, horizon.sequence))
        return hasher.digest()

    def encode_bucket_sums(self) -> bytes:
        """Return BUCKET_SUMS_BYTES bytes: the sum of each bucket, big-endian."""
        return _bucket_sums_struct.pack(*self._sums)


def find_differing_buckets(local_sums: bytes, remote_sums: bytes) -> Iterator[tuple[int, bool]]:
    """Yield each bucket whose encoded sums differ, and whether the remote bucket is empty."""
    for bucket, (local_sum, remote_sum) in enumerate(
        zip(_bucket_sums_struct.unpack(local_sums), _bucket_sums_struct.unpack(remote_sums), strict=True)
    ):
        if local_sum != remote_sum:
            yield bucket, remote_sum == 0
