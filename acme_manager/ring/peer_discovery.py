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

_LOOK_AGAIN = 60.0
_LOOK_SOON = 5.0
_MOMENT = 0.05

Resolve = Callable[[Iterable[Seed]], Awaitable[Sequence[Address]]]


class Search:
    """Finds this node's cluster by resolving the seeds and requesting their state.

    Discovery continues for as long as the node runs, because members may come back at other addresses.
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
        self.tried = set[Address]()  # asked for their state, successfully or not
        self._seeds: Sequence[Address] | None = None  # None: not looked up yet

    async def run(self) -> None:
        """Resolve the seeds periodically, and pass their addresses to the connector. Never returns."""
        while True:
            seeds = self._settings.all_seeds(self._quorum.voters)
            self._seeds = addresses = [address for address in await self._resolve(seeds) if address != self._address]
            self.tried.intersection_update(addresses)
            self._connector.set_seeds(addresses)
            await trio.sleep(_LOOK_AGAIN if self._directory.peers() else _LOOK_SOON)

    async def over(self) -> None:
        """Wait until this node has its cluster's state, there is no state to wait for, or the wait times out."""
        timeout = self._settings.start_patience
        synced = self._synced
        with trio.move_on_after(timeout) as scope:
            while not synced.is_set() and not self._is_alone() and not self.must_visit():
                with trio.move_on_after(_MOMENT):
                    await synced.wait()
            while self.must_visit():  # noqa: ASYNC110 several different events may end the wait
                await trio.sleep(_MOMENT)
        if scope.cancelled_caught:
            _log.warning(
                "no other node has sent the cluster state in time; starting without it. If other nodes are running, "
                "check that the gossip port is open for TCP and UDP",
                seconds=timeout,
                address=self._address[0],
            )

    def must_visit(self) -> bool:
        """Join another cluster provisionally, if it is the only one found after all seeds were contacted.

        Return True while such a join is pending or in progress.
        """
        cluster_identity = self._belonging
        foreign_node = cluster_identity.host(self._directory.peers(), trio.current_time())
        if foreign_node is not None and self._has_tried_all():
            cluster_identity.visit(foreign_node)
            self._connector.exchange_state(foreign_node)
        return foreign_node is not None or cluster_identity.waits

    def _is_alone(self) -> bool:
        """Return whether there is no state to wait for: no seed is an ACME Manager node, no other voter is known."""
        search_finished = self._fences.tried_fence and self._has_tried_all()
        other_voters = (
            set(self._quorum.voters) - {self._settings.name} if not self._settings.force_new_cluster else set()
        )
        return search_finished and not self._directory.peers() and not other_voters

    def _has_tried_all(self) -> bool:
        return self._seeds is not None and self.tried >= set(self._seeds)
