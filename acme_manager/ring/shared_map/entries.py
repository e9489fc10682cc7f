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

from acme_manager.domain import sizes
from acme_manager.ring.types import BadPacket

MAX_KEY = sizes.KEY
MAX_VALUE = sizes.ENTRY
MAX_MESSAGE = 1024 * 1024  # for reading; the messages that this node writes are far smaller

_OVERHEAD = 32  # by which an encoded entry may exceed its key and value
_MEMBER = "member/"

T = TypeVar("T")
_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
_MOST_AHEAD = 10_000  # above this, only a sync closes the gaps


class Stamp(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """The position of a write in the order of all writes: by term (or start of the writer), then by sequence."""

    term: _Count
    sequence: _Count


ZERO = Stamp(0, 0)  # before every write


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One write. A `value` of None is a tombstone. Raises ValueError if the key or value exceeds the limits."""

    key: str
    stamp: Stamp
    value: Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE)] | None

    def __post_init__(self) -> None:
        if not 0 < key_size(self.key) <= MAX_KEY:
            raise ValueError(f"a key of the shared map must have 1 to {MAX_KEY} bytes, not {key_size(self.key)}")
        if self.value is not None and len(self.value) > MAX_VALUE:
            raise ValueError(f"the value of {self.key!r} has {len(self.value)} bytes; at most {MAX_VALUE} are allowed")

    @property
    def size(self) -> int:
        """An upper bound for the bytes of the encoded entry."""
        return _OVERHEAD + key_size(self.key) + len(self.value or b"")

    def supersedes(self, other: Entry) -> bool:
        """Return True if this entry wins over another entry with the same key.

        A stamp belongs to a single write, so a tie indicates a fault. Then a deletion wins, else the larger value. The
        rule is arbitrary, but the same on every node.
        """
        if self.stamp != other.stamp:
            return self.stamp > other.stamp
        return (self.value is None, self.value or b"") > (other.value is None, other.value or b"")


def key_size(key: str) -> int:
    """Return a key's length in UTF-8 bytes. Raises UnicodeEncodeError, which is a ValueError, for lone surrogates."""
    return len(key) if key.isascii() else len(key.encode())


def is_fact(key: str) -> bool:
    """Return whether a key belongs to a member, not to the leader."""
    return key.startswith(_MEMBER)


encode = msgspec.msgpack.Encoder().encode
"""Encodes entries and delta sync messages, without their PayloadKind byte."""
ENTRIES = msgspec.msgpack.Decoder(list[Entry])


def parse_untrusted(decoder: msgspec.msgpack.Decoder[T], body: bytes) -> T:
    """Decode a peer's shared map message. Raises only BadPacket."""
    if len(body) > MAX_MESSAGE:
        raise BadPacket(f"not about the shared map: {len(body)} bytes; at most {MAX_MESSAGE} are allowed")
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadPacket(f"not about the shared map: {error}") from error


class GapDetector:
    """Detects missing writes by gaps in the leader's consecutive sequence numbers. Gossip or a sync closes the gaps.

    Only the leader knows the first sequence number of its term, so `mark_complete_until` must be called in each term.
    """

    def __init__(self) -> None:
        self.until = ZERO
        self._ahead: set[Stamp] = set()

    def add(self, stamp: Stamp) -> None:
        """Record that an entry with this stamp has arrived."""
        if stamp <= self.until:
            return
        if len(self._ahead) < _MOST_AHEAD:
            self._ahead.add(stamp)
        self._close()

    def complete(self, until: Stamp) -> None:
        """Record that the local map has every write up to a stamp, even if their arrival was not recorded."""
        self.until = max(self.until, until)
        self._ahead = {stamp for stamp in self._ahead if stamp > self.until}
        self._close()

    def _close(self) -> None:
        while (next_stamp := Stamp(self.until.term, self.until.sequence + 1)) in self._ahead:
            self._ahead.discard(next_stamp)
            self.until = next_stamp


BUCKETS = 256
SIZE = BUCKETS * 8

_sums = struct.Struct(f">{BUCKETS}Q")
_stamp = struct.Struct(">QQ")


def bucket_of(key: str) -> int:
    """Return a key's bucket, which is the same on every node."""
    return zlib.crc32(key.encode()) % BUCKETS


def fingerprint(entry: Entry) -> int:
    """Return 64 bits that differ for any other key, stamp or value."""
    stamp = _stamp.pack(entry.stamp.term, entry.stamp.sequence)
    value = b"-" if entry.value is None else b"+%d:%b" % (len(entry.value), entry.value)
    return int.from_bytes(blake2b(stamp + value + entry.key.encode(), digest_size=8).digest())


class Digest:
    """An incremental digest of the map, whose update cost does not depend on the map's size.

    Keys fall into 256 buckets. A bucket's digest is the sum, modulo 2^64, of one 64-bit number per entry, so an entry
    can be removed the same way as it was added. Equal digests mean equal entries, except for a chance of one in 2^64.
    The sums offer no protection against attackers, but only members with the gossip key can send entries.
    """

    def __init__(self) -> None:
        self._sums = [0] * BUCKETS

    def add(self, entry: Entry) -> None:
        """Add an entry."""
        self._change(entry.key, fingerprint(entry))

    def discard(self, entry: Entry) -> None:
        """Remove an entry that was added before."""
        self._change(entry.key, -fingerprint(entry))

    def _change(self, key: str, by: int) -> None:
        bucket = bucket_of(key)
        self._sums[bucket] = (self._sums[bucket] + by) % 2**64

    def root(self, horizon: Stamp) -> bytes:
        """Return an eight-byte hash of all entries and the tombstone horizon (see store.py)."""
        hasher = blake2b(self.buckets(), digest_size=8)
        hasher.update(_stamp.pack(horizon.term, horizon.sequence))
        return hasher.digest()

    def buckets(self) -> bytes:
        """Return BUCKET_SUMS_BYTES bytes: the sum of each bucket, big-endian."""
        return _sums.pack(*self._sums)


def differing(mine: bytes, theirs: bytes) -> Iterator[tuple[int, bool]]:
    """Yield each bucket whose encoded sums differ, and whether the remote bucket is empty."""
    for bucket, (local_sum, remote_sum) in enumerate(zip(_sums.unpack(mine), _sums.unpack(theirs), strict=True)):
        if local_sum != remote_sum:
            yield bucket, remote_sum == 0
