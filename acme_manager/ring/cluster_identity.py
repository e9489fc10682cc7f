"""Tracks which cluster this node belongs to, and which nodes of other clusters it has seen.

A starting node identifies its cluster by the ID of its storage. If it finds only another cluster, it joins that cluster
provisionally: its storage may be misconfigured, which it then detects (storage_guard/driver.py). Once it has received a
cluster's storage watermark, it stays in that cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from acme_manager.ring.protocol.meta import ClusterOrigin, origin_of, split_untrusted, with_origin
from acme_manager.ring.storage_guard.identity import Mark
from acme_manager.ring.types import Address, Member, MemberStatus

_REMEMBERED = 300.0  # missing members are contacted every minute
_MOST = 100


class Belonging:
    """Holds this node's cluster origin, tags outgoing payloads with it, and drops payloads from other clusters.

    `on_origin_changed` is called with each new origin of this node.
    """

    def __init__(self, changed: Callable[[ClusterOrigin], None]) -> None:
        self.origin = ClusterOrigin()
        self._changed = changed
        self.waits = False  # True after a provisional join, until that cluster's watermark arrives
        self._understood = False
        self._met: dict[Address, tuple[Member, float]] = {}

    def found(self, storage: str) -> None:
        """Identify the cluster by a storage ID, unless this node already has an ID."""
        if not self.origin.storage:
            self._become(ClusterOrigin(storage))

    def joined(self, mark: Mark) -> None:
        """Join the cluster that has published this watermark."""
        self.waits = False
        self._become(ClusterOrigin(mark.identity.id, mark.before, joined=True))

    def members_changed(self, members: Iterable[Member]) -> None:
        """Enable origin headers on payloads if all members that have not left can read them."""
        self._understood = all(
            origin_of(member.meta).storage for member in members if member.status is not MemberStatus.LEFT
        )

    def _become(self, origin: ClusterOrigin) -> None:
        if origin != self.origin:
            self.origin = origin
            self._changed(origin)

    # --- nodes of other clusters

    def met(self, stranger: Member, now: float) -> None:
        """Remember a node of another cluster."""
        self._met.pop(stranger.address, None)
        self._met[stranger.address] = stranger, now
        if len(self._met) > _MOST:
            del self._met[next(iter(self._met))]

    def strangers(self, now: float) -> list[Member]:
        """Return the nodes of other clusters that this node has seen recently."""
        self._met = {
            address: (node, seen_at) for address, (node, seen_at) in self._met.items() if now - seen_at < _REMEMBERED
        }
        origins = ((node, origin_of(node.meta)) for node, _ in self._met.values())
        return [node for node, origin in origins if origin.joined and self.origin.excludes(origin)]

    def host(self, peers: Iterable[Member], now: float) -> Member | None:
        """Return a node of another cluster to join, if neither this node nor any of its peers has joined a cluster."""
        if self.origin.joined or self.waits or any(origin_of(peer.meta).joined for peer in peers):
            return None
        return next(iter(self.strangers(now)), None)

    def visit(self, host: Member) -> None:
        """Join a foreign node's cluster provisionally, until its watermark arrives."""
        self.waits = True
        self._become(ClusterOrigin(origin_of(host.meta).storage))

    # --- payloads

    def sign(self, payload: bytes) -> bytes:
        """Prepend this node's origin to a payload, if the origin is known and all members can read it."""
        return with_origin(payload, self.origin.short()) if self._understood and self.origin.storage else payload

    def read_untrusted(self, payload: bytes) -> bytes | None:
        """Return a received payload without its origin header, or None if it comes from another cluster."""
        origin, payload = split_untrusted(payload)
        return None if self.origin.short().excludes(origin) else payload
