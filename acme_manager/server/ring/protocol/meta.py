"""Member metadata in memberlist: identifies ACME Manager nodes, and carries their API URL and their cluster.

The metadata has at most 512 bytes: the byte 0xAC, then a msgpack map. The metadata of other programs starts
differently: with 0xFF for serf, and 0x01 for newer rings of the Go original.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

import msgpack
import msgspec

from acme_manager.server.ring.types import PayloadKind

_DIGEST_BYTES = 4  # of a storage ID's digest
_ORIGIN_HEADER_BYTES = 1 + 2 * _DIGEST_BYTES
_ORIGIN_PREFIX = bytes([PayloadKind.FROM])
_META_PREFIX = b"\xac"
MAX_METADATA_BYTES = 512
_SERF_LEAVE_TYPE = b"\x00"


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

    def is_different_cluster(self, other: ClusterOrigin) -> bool:
        """Return True if the two origins are certain to belong to different clusters."""
        both_known = bool(self.storage and other.storage)
        return both_known and self.storage not in {other.storage, other.before} and self.before != other.storage

    def to_digest_form(self) -> ClusterOrigin:
        """Return the origin as payloads carry it, with each storage ID replaced by its digest."""
        return ClusterOrigin(_hash_storage_id(self.storage), _hash_storage_id(self.before))


UNKNOWN_ORIGIN = ClusterOrigin()


@lru_cache(maxsize=16)
def _hash_storage_id(storage_id: str) -> str:
    return blake2b(storage_id.encode(), digest_size=_DIGEST_BYTES).hexdigest() if storage_id else ""


def prepend_origin(payload: bytes, digest_origin: ClusterOrigin) -> bytes:
    """Return the payload with an origin header. `digest_origin` is a result of `to_digest_form`."""
    return (
        _ORIGIN_PREFIX
        + b"".join(
            bytes.fromhex(digest).rjust(_DIGEST_BYTES, b"\0")
            for digest in (digest_origin.storage, digest_origin.before)
        )
        + payload
    )


def split_origin_untrusted(payload: bytes) -> tuple[ClusterOrigin, bytes]:
    """Split a payload into its origin, in digest form or unknown, and the remaining bytes."""
    if payload[:1] != _ORIGIN_PREFIX:
        return UNKNOWN_ORIGIN, payload
    storage = payload[1 : 1 + _DIGEST_BYTES]
    before = payload[1 + _DIGEST_BYTES : _ORIGIN_HEADER_BYTES]
    return ClusterOrigin(storage.hex(), before.hex() if any(before) else ""), payload[_ORIGIN_HEADER_BYTES:]


class MemberMetadata(msgspec.Struct, frozen=True, omit_defaults=True):
    """An ACME Manager node's metadata. `v` is the version of its user messages, and `api` the URL of its API."""

    v: int = 1
    api: str = ""
    origin: ClusterOrigin = UNKNOWN_ORIGIN


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(MemberMetadata)


def encode_meta(api_url: str, origin: ClusterOrigin = UNKNOWN_ORIGIN) -> bytes:
    """Encode this node's metadata, omitting the origin if it does not fit. Raises ValueError if the URL is too long."""
    fields = {"v": 1, "api": api_url}
    meta = _META_PREFIX + _encoder.encode({**fields, "origin": origin} if origin.storage else fields)
    if len(meta) > MAX_METADATA_BYTES:
        meta = _META_PREFIX + _encoder.encode(fields)
    if len(meta) > MAX_METADATA_BYTES:
        raise ValueError(
            f"the URL of the API is too long to be announced to other nodes: {len(api_url)} bytes; use a shorter URL"
        )
    return meta


def parse_meta_untrusted(meta: bytes) -> MemberMetadata | None:
    """Parse another member's metadata; None if it is not an ACME Manager node."""
    if not meta.startswith(_META_PREFIX):
        return None
    try:
        return _decoder.decode(meta[1:])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None


def parse_cluster_origin(meta: bytes) -> ClusterOrigin:
    """Return the cluster origin in a member's metadata, or the unknown origin."""
    parsed = parse_meta_untrusted(meta)
    return parsed.origin if parsed else UNKNOWN_ORIGIN


# serf agents expect one more message when a member leaves, and otherwise show the member as `failed`. The message is
# sent only if `delegate-version` admits serf agents.


def encode_serf_leave_intent(name: str, lamport_time: int) -> bytes:
    """Encode serf's leave intent as a user message. `lamport_time` must exceed serf's last time for this member."""
    fields = {"LTime": lamport_time, "Node": name, "Prune": False}
    return _SERF_LEAVE_TYPE + bytes(msgpack.packb(fields, use_bin_type=False))
