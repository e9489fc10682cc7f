"""A member's metadata in memberlist: it marks ACME Manager nodes, and contains the URL of their API, and their cluster.

At most 512 bytes: the byte 0xAC, then a msgpack map. The metadata of other programs starts differently: with 0xFF for
serf, and 0x01 for newer rings of the Go original.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

import msgpack
import msgspec

from acme_manager.ring.types import PayloadKind

_SIZE = 4  # bytes of an identity's digest
_HEAD = 1 + 2 * _SIZE
_KIND = bytes([PayloadKind.FROM])
_MARK = b"\xac"
LIMIT = 512
_LEAVE = b"\x00"


class ClusterOrigin(msgspec.Struct, frozen=True, omit_defaults=True):
    """Which cluster a node is in: it tells two clusters apart that meet in one network, with one key.

    Members have it in their metadata, so those of another cluster never become members of this one. Payloads have it in
    front: a byte of PayloadKind, then four bytes for each of the two identities, and then the payload itself. Without
    that, they come from an earlier release, or from a node that does not know its cluster yet.

    `storage` is the identity of the cluster's storage; empty if it isn't known.

    `before` is what it was before an administrator accepted another storage. `joined`: the node is in a cluster, and
    does not only go by what it has found in its own storage.
    """

    storage: str = ""
    before: str = ""
    joined: bool = False

    def excludes(self, other: ClusterOrigin) -> bool:
        """Return whether the two are certain to be in different clusters."""
        known = bool(self.storage and other.storage)
        return known and self.storage not in {other.storage, other.before} and self.before != other.storage

    def short(self) -> ClusterOrigin:
        """Return it as payloads have it: with a digest in the place of each identity."""
        return ClusterOrigin(_digest(self.storage), _digest(self.before))


UNKNOWN = ClusterOrigin()


@lru_cache(maxsize=16)
def _digest(identity: str) -> str:
    return blake2b(identity.encode(), digest_size=_SIZE).hexdigest() if identity else ""


def with_origin(payload: bytes, short: ClusterOrigin) -> bytes:
    """Return a payload with its origin in front."""
    return _KIND + b"".join(bytes.fromhex(one).rjust(_SIZE, b"\0") for one in (short.storage, short.before)) + payload


def split_untrusted(payload: bytes) -> tuple[ClusterOrigin, bytes]:
    """Return the short origin of a payload, which may be unknown, and the payload itself."""
    if payload[:1] != _KIND:
        return UNKNOWN, payload
    storage, before = payload[1 : 1 + _SIZE], payload[1 + _SIZE : _HEAD]
    return ClusterOrigin(storage.hex(), before.hex() if any(before) else ""), payload[_HEAD:]


class Meta(msgspec.Struct, frozen=True, omit_defaults=True):
    """`v` is the version of the messages that we send on top of memberlist's own."""

    v: int = 1
    api: str = ""
    origin: ClusterOrigin = UNKNOWN


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Meta)


def encode_meta(api_url: str, origin: ClusterOrigin = UNKNOWN) -> bytes:
    """Return this node's metadata, without the origin if there is no room. Raises ValueError if the URL is too long."""
    fields = {"v": 1, "api": api_url}
    meta = _MARK + _encoder.encode({**fields, "origin": origin} if origin.storage else fields)
    if len(meta) > LIMIT:
        meta = _MARK + _encoder.encode(fields)
    if len(meta) > LIMIT:
        raise ValueError(
            f"the URL of the API is too long to be announced to other nodes: {len(api_url)} bytes; use a shorter URL"
        )
    return meta


def parse_untrusted(meta: bytes) -> Meta | None:
    """Parse another member's metadata; None if it is not an ACME Manager node."""
    if not meta.startswith(_MARK):
        return None
    try:
        return _decoder.decode(meta[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def origin_of(meta: bytes) -> ClusterOrigin:
    """Return which cluster the node with this metadata is in."""
    parsed = parse_untrusted(meta)
    return parsed.origin if parsed else UNKNOWN


# serf agents expect one more message when a member leaves: without it, they show a member that leaves as `failed`. It
# is sent only if `delegate-version` lets serf in.


def leave_intent(name: str, ltime: int) -> bytes:
    """Return a user message for gossip. `ltime`: a logical time above any that serf has recorded for this member."""
    fields = {"LTime": ltime, "Node": name, "Prune": False}
    return _LEAVE + bytes(msgpack.packb(fields, use_bin_type=False))
