"""Member metadata in memberlist: identifies ACME Manager nodes, and carries their API URL and their cluster.

The metadata has at most 512 bytes: the byte 0xAC, then a msgpack map. The metadata of other programs starts
differently: with 0xFF for serf, and 0x01 for newer rings of the Go original.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

import msgpack
import msgspec

from acme_manager.ring.types import PayloadKind

_SIZE = 4  # of a storage ID's digest
_HEAD = 1 + 2 * _SIZE
_KIND = bytes([PayloadKind.FROM])
_MARK = b"\xac"
LIMIT = 512
_LEAVE = b"\x00"


class ClusterOrigin(msgspec.Struct, frozen=True, omit_defaults=True):
    """Identifies a node's cluster, to separate two clusters that share a network and an encryption key.

    Members carry their origin in their metadata, so nodes of another cluster never become members. Payloads carry it as
    a header: a PayloadKind byte, then four bytes for each of the two storage IDs. A payload without the header comes
    from an earlier release, or from a node that does not know its cluster yet.

    `storage` is the ID of the cluster's storage, or empty if unknown. `before` is the previous ID, if an administrator
    has accepted another storage. `joined` is True if the node is in a cluster, and False if it has only read the ID
    from its own storage. The field names are part of the wire format.
    """

    storage: str = ""
    before: str = ""
    joined: bool = False

    def excludes(self, other: ClusterOrigin) -> bool:
        """Return True if the two origins are certain to belong to different clusters."""
        both_known = bool(self.storage and other.storage)
        return both_known and self.storage not in {other.storage, other.before} and self.before != other.storage

    def short(self) -> ClusterOrigin:
        """Return the origin as payloads carry it, with each storage ID replaced by its digest."""
        return ClusterOrigin(_digest(self.storage), _digest(self.before))


UNKNOWN = ClusterOrigin()


@lru_cache(maxsize=16)
def _digest(identity: str) -> str:
    return blake2b(identity.encode(), digest_size=_SIZE).hexdigest() if identity else ""


def with_origin(payload: bytes, short: ClusterOrigin) -> bytes:
    """Return the payload with an origin header. `digest_origin` is a result of `to_digest_form`."""
    return (
        _KIND
        + b"".join(bytes.fromhex(digest).rjust(_SIZE, b"\0") for digest in (short.storage, short.before))
        + payload
    )


def split_untrusted(payload: bytes) -> tuple[ClusterOrigin, bytes]:
    """Split a payload into its origin, in digest form or unknown, and the remaining bytes."""
    if payload[:1] != _KIND:
        return UNKNOWN, payload
    storage = payload[1 : 1 + _SIZE]
    before = payload[1 + _SIZE : _HEAD]
    return ClusterOrigin(storage.hex(), before.hex() if any(before) else ""), payload[_HEAD:]


class Meta(msgspec.Struct, frozen=True, omit_defaults=True):
    """An ACME Manager node's metadata. `v` is the version of its user messages, and `api` the URL of its API."""

    v: int = 1
    api: str = ""
    origin: ClusterOrigin = UNKNOWN


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Meta)


def encode_meta(api_url: str, origin: ClusterOrigin = UNKNOWN) -> bytes:
    """Encode this node's metadata, omitting the origin if it does not fit. Raises ValueError if the URL is too long."""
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
    """Return the cluster origin in a member's metadata, or the unknown origin."""
    parsed = parse_untrusted(meta)
    return parsed.origin if parsed else UNKNOWN


# serf agents expect one more message when a member leaves, and otherwise show the member as `failed`. The message is
# sent only if `delegate-version` admits serf agents.


def leave_intent(name: str, ltime: int) -> bytes:
    """Encode serf's leave intent as a user message. `lamport_time` must exceed serf's last time for this member."""
    fields = {"LTime": ltime, "Node": name, "Prune": False}
    return _LEAVE + bytes(msgpack.packb(fields, use_bin_type=False))
