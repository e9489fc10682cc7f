"""Tracks which cluster this node belongs to, and which nodes of other clusters it has seen.

A starting node identifies its cluster by the ID of its storage. If it finds only another cluster, it joins that cluster
provisionally: its storage may be misconfigured, which it then detects (storage_guard/driver.py). Once it has received a
cluster's storage watermark, it stays in that cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from acme_manager.server.ring.protocol.meta import (
    ClusterOrigin,
    parse_cluster_origin,
    prepend_origin,
    split_origin_untrusted,
)
from acme_manager.server.ring.storage_guard.identity import StorageWatermark
from acme_manager.server.ring.types import Address, Member, MemberStatus

_FOREIGN_NODE_TTL_SECONDS = 300.0  # missing members are contacted every minute
_MAX_FOREIGN_NODES = 100


class ClusterIdentity:
    """Holds this node's cluster origin, tags outgoing payloads with it, and drops payloads from other clusters.

    `on_origin_changed` is called with each new origin of this node.
    """

    def __init__(self, on_origin_changed: Callable[[ClusterOrigin], None]) -> None:
        self.origin = ClusterOrigin()
        self._on_origin_changed = on_origin_changed
        self.awaits_watermark = False  # True after a provisional join, until that cluster's watermark arrives
        self._all_members_read_origins = False
        self._foreign_nodes: dict[Address, tuple[Member, float]] = {}

    def set_storage_id_if_unknown(self, storage_id: str) -> None:
        """Identify the cluster by a storage ID, unless this node already has an ID."""
        if not self.origin.storage:
            self._set_origin(ClusterOrigin(storage_id))

    def join_cluster_of_watermark(self, watermark: StorageWatermark) -> None:
        """Join the cluster that has published this watermark."""
        self.awaits_watermark = False
        self._set_origin(ClusterOrigin(watermark.identity.id, watermark.before, joined=True))

    def update_origin_header_support(self, members: Iterable[Member]) -> None:
        """Enable origin headers on payloads if all members that have not left can read them."""
        self._all_members_read_origins = all(
            parse_cluster_origin(member.meta).storage for member in members if member.status is not MemberStatus.LEFT
        )

    def _set_origin(self, origin: ClusterOrigin) -> None:
        if origin != self.origin:
            self.origin = origin
            self._on_origin_changed(origin)

    # --- nodes of other clusters

    def record_foreign_node(self, foreign_node: Member, now: float) -> None:
        """Remember a node of another cluster."""
        self._foreign_nodes.pop(foreign_node.address, None)
        self._foreign_nodes[foreign_node.address] = foreign_node, now
        if len(self._foreign_nodes) > _MAX_FOREIGN_NODES:
            del self._foreign_nodes[next(iter(self._foreign_nodes))]

    def list_recent_foreign_nodes(self, now: float) -> list[Member]:
        """Return the nodes of other clusters that this node has seen recently."""
        self._foreign_nodes = {
            address: (node, seen_at)
            for address, (node, seen_at) in self._foreign_nodes.items()
            if now - seen_at < _FOREIGN_NODE_TTL_SECONDS
        }
        origins = ((node, parse_cluster_origin(node.meta)) for node, _ in self._foreign_nodes.values())
        return [node for node, origin in origins if origin.joined and self.origin.is_different_cluster(origin)]

    def find_foreign_node_to_join(self, peers: Iterable[Member], now: float) -> Member | None:
        """Return a node of another cluster to join, if neither this node nor any of its peers has joined a cluster."""
        if self.origin.joined or self.awaits_watermark or any(parse_cluster_origin(peer.meta).joined for peer in peers):
            return None
        return next(iter(self.list_recent_foreign_nodes(now)), None)

    def join_provisionally(self, foreign_node: Member) -> None:
        """Join a foreign node's cluster provisionally, until its watermark arrives."""
        self.awaits_watermark = True
        self._set_origin(ClusterOrigin(parse_cluster_origin(foreign_node.meta).storage))

    # --- payloads

    def add_origin_header(self, payload: bytes) -> bytes:
        """Prepend this node's origin to a payload, if the origin is known and all members can read it."""
        return (
            prepend_origin(payload, self.origin.to_digest_form())
            if self._all_members_read_origins and self.origin.storage
            else payload
        )

    def strip_origin_header_untrusted(self, payload: bytes) -> bytes | None:
        """Return a received payload without its origin header, or None if it comes from another cluster."""
        origin, payload = split_origin_untrusted(payload)
        return None if self.origin.to_digest_form().is_different_cluster(origin) else payload
