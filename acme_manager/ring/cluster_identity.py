"""Which cluster this node is in, and which nodes of others it has met.

A node that starts goes by the identity of its storage. If it finds only another cluster, it joins that as a guest: its
storage may be the wrong one, and there it is told so (storage_guard/driver.py). Once it has a cluster's mark, it stays
there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from acme_manager.ring.protocol.meta import ClusterOrigin, origin_of, split_untrusted, with_origin
from acme_manager.ring.storage_guard.identity import Mark
from acme_manager.ring.types import Address, Member, MemberStatus

_REMEMBERED = 300.0  # seconds; members that are missing are looked for every minute
_MOST = 100  # strangers to remember


class Belonging:
    """What of other nodes' messages concerns this one: all but what comes from another cluster.

    `changed` is called with each new origin of this node.
    """

    def __init__(self, changed: Callable[[ClusterOrigin], None]) -> None:
        self.origin = ClusterOrigin()
        self._changed = changed
        self.waits = False  # for the mark of the cluster that it has joined as a guest
        self._understood = False  # whether all members read origins
        self._met: dict[Address, tuple[Member, float]] = {}

    def found(self, storage: str) -> None:
        """Go by the identity of a storage, unless something better is known."""
        if not self.origin.storage:
            self._become(ClusterOrigin(storage))

    def joined(self, mark: Mark) -> None:
        """Take part in the cluster that has published this mark."""
        self.waits = False
        self._become(ClusterOrigin(mark.identity.id, mark.before, joined=True))

    def members_changed(self, members: Iterable[Member]) -> None:
        """Name the origin of payloads as soon as all of these nodes read it."""
        self._understood = all(origin_of(one.meta).storage for one in members if one.status is not MemberStatus.LEFT)

    def _become(self, origin: ClusterOrigin) -> None:
        if origin != self.origin:
            self.origin = origin
            self._changed(origin)

    # --- strangers

    def met(self, stranger: Member, now: float) -> None:
        """Remember a node of another cluster."""
        self._met.pop(stranger.address, None)
        self._met[stranger.address] = stranger, now
        if len(self._met) > _MOST:
            del self._met[next(iter(self._met))]

    def strangers(self, now: float) -> list[Member]:
        """Return the nodes of other clusters that this one has met lately."""
        self._met = {at: (one, when) for at, (one, when) in self._met.items() if now - when < _REMEMBERED}
        origins = ((one, origin_of(one.meta)) for one, _ in self._met.values())
        return [one for one, origin in origins if origin.joined and self.origin.excludes(origin)]

    def host(self, peers: Iterable[Member], now: float) -> Member | None:
        """Return a node of another cluster if this one has to join that, because nobody else here is in any."""
        if self.origin.joined or self.waits or any(origin_of(peer.meta).joined for peer in peers):
            return None
        return next(iter(self.strangers(now)), None)

    def visit(self, host: Member) -> None:
        """Join a host's cluster as a guest."""
        self.waits = True
        self._become(ClusterOrigin(origin_of(host.meta).storage))

    # --- payloads

    def sign(self, payload: bytes) -> bytes:
        """Return a payload as it is sent."""
        return with_origin(payload, self.origin.short()) if self._understood and self.origin.storage else payload

    def read_untrusted(self, payload: bytes) -> bytes | None:
        """Return a payload that was received, None if it comes from another cluster."""
        origin, payload = split_untrusted(payload)
        return None if self.origin.short().excludes(origin) else payload
