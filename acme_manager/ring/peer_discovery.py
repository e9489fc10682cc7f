"""Finds the cluster: resolves the seed addresses, and waits at startup for the state of the other nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence

import structlog
import trio

from acme_manager.ring.cluster_identity import Belonging
from acme_manager.ring.interfaces import GuardedFence, QuorumStatus, SeedConnector
from acme_manager.ring.member_registry import Directory
from acme_manager.ring.seeds import Seed
from acme_manager.ring.settings import RingSettings
from acme_manager.ring.types import Address

_log = structlog.get_logger(__name__)

_LOOK_AGAIN = 60.0  # seconds between two lookups of the members to join
_LOOK_SOON = 5.0  # while no member has been found
_MOMENT = 0.05

Resolve = Callable[[Iterable[Seed]], Awaitable[Sequence[Address]]]


class Search:
    """The search of one node for its cluster: it asks the members to join for their state.

    It goes on for as long as the node runs, as members may come back elsewhere.
    """

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        settings: RingSettings,
        address: Address,
        *,
        resolve: Resolve,
        connector: SeedConnector,
        directory: Directory,
        belonging: Belonging,
        fences: GuardedFence,
        quorum: QuorumStatus,
        synced: trio.Event,
    ) -> None:
        self._settings = settings
        self._address = address
        self._resolve = resolve
        self._connector = connector
        self._directory = directory
        self._belonging = belonging
        self._fences = fences
        self._quorum = quorum
        self._synced = synced  # set after the first sync of the shared map
        self.tried = set[Address]()  # members that have been asked for their state, successfully or not
        self._seeds: Sequence[Address] | None = None  # None: not looked up yet

    async def run(self) -> None:
        """Look up the members to join, forever."""
        while True:
            seeds = self._settings.all_seeds(self._quorum.voters)
            self._seeds = found = [at for at in await self._resolve(seeds) if at != self._address]
            self.tried.intersection_update(found)
            self._connector.set_seeds(found)
            await trio.sleep(_LOOK_AGAIN if self._directory.peers() else _LOOK_SOON)

    async def over(self) -> None:
        """Wait until this node has the state of its cluster, or there is none to wait for; but not for long."""
        patience, synced = self._settings.start_patience, self._synced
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
                address=self._address[0],
            )

    def must_visit(self) -> bool:
        """Return whether this node has yet to join another cluster. It begins to once it has looked for its own."""
        belonging = self._belonging
        host = belonging.host(self._directory.peers(), trio.current_time())
        if host is not None and self._has_tried_all():
            belonging.visit(host)
            self._connector.exchange_state(host)
        return host is not None or belonging.waits

    def _is_alone(self) -> bool:
        """Return whether there is no state to wait for: no seed is an ACME Manager node, no other voter is known."""
        looked = self._fences.tried_fence and self._has_tried_all()
        others = set(self._quorum.voters) - {self._settings.name} if not self._settings.force_new_cluster else set()
        return looked and not self._directory.peers() and not others

    def _has_tried_all(self) -> bool:
        return self._seeds is not None and self.tried >= set(self._seeds)
