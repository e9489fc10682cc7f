"""Which cluster this node is in, and which nodes of others it has met.

A node that starts goes by the identity of its storage. If it finds only another cluster, it joins that as a guest: its
storage may be the wrong one, and there it is told so (storage_watch.py). Once it has a cluster's mark, it stays there.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import structlog
import trio

from acme_manager.ring.identity import Mark
from acme_manager.ring.protocol.meta import ClusterOrigin, origin_of, split_untrusted, with_origin
from acme_manager.ring.seeds import Seed
from acme_manager.ring.types import Address, Member, MemberStatus, StartPushPull

if TYPE_CHECKING:
    from acme_manager.ring.node import Ring

_log = structlog.get_logger(__name__)

_REMEMBERED = 300.0  # seconds; members that are missing are looked for every minute
_MOST = 100  # strangers to remember
_LOOK_AGAIN = 60.0  # seconds between two lookups of the members to join
_LOOK_SOON = 5.0  # while no member has been found
_MOMENT = 0.05

Resolve = Callable[[Iterable[Seed]], Awaitable[Sequence[Address]]]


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


class Search:
    """The search of one node for its cluster: it asks the members to join for their state.

    It goes on for as long as the node runs, as members may come back elsewhere.
    """

    def __init__(self, node: Ring, resolve: Resolve) -> None:
        self._node, self._resolve = node, resolve
        self.tried = set[Address]()  # members that have been asked for their state, successfully or not
        self._seeds: Sequence[Address] | None = None  # None: not looked up yet

    async def run(self) -> None:
        """Look up the members to join, forever."""
        while True:
            seeds = self._node.settings.all_seeds(self._node.voters)
            self._seeds = found = [at for at in await self._resolve(seeds) if at != self._node.address]
            self.tried.intersection_update(found)
            self._node.swim.perform(self._node.swim.core.set_seeds(found, trio.current_time()))
            await trio.sleep(_LOOK_AGAIN if self._node.directory.peers() else _LOOK_SOON)

    async def over(self) -> None:
        """Wait until this node has the state of its cluster, or there is none to wait for; but not for long."""
        patience, synced = self._node.settings.start_patience, self._node.replica.synced
        with trio.move_on_after(patience) as scope:
            while not synced.is_set() and not self._is_alone() and not self.must_visit():
                with trio.move_on_after(_MOMENT):
                    await synced.wait()
            while self.must_visit():  # noqa: ASYNC110 several things may end it
                await trio.sleep(_MOMENT)
        if scope.cancelled_caught:
            _log.warning(
                "no other node has sent the cluster state in time; starting without it. If other nodes are running, "
                "check that the gossip port is open for TCP and UDP",
                seconds=patience,
                address=self._node.address[0],
            )

    def must_visit(self) -> bool:
        """Return whether this node has yet to join another cluster. It begins to once it has looked for its own."""
        belonging = self._node.belonging
        host = belonging.host(self._node.directory.peers(), trio.current_time())
        if host is not None and self._has_tried_all():
            belonging.visit(host)
            self._node.swim.perform([StartPushPull(host.address, host.name)])
        return host is not None or belonging.waits

    def _is_alone(self) -> bool:
        """Return whether there is no state to wait for: no seed is an ACME Manager node, no other voter is known."""
        node = self._node
        looked = node.storage.tried_fence and self._has_tried_all()
        others = set(node.voters) - {node.name} if not node.settings.force_new_cluster else set()
        return looked and not node.directory.peers() and not others

    def _has_tried_all(self) -> bool:
        return self._seeds is not None and self.tried >= set(self._seeds)
