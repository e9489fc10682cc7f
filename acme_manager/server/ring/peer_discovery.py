"""Finds the cluster: resolves the seed addresses, and waits at startup for the state of the other nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence

import structlog
import trio

from acme_manager.server.ring.cluster_identity import ClusterIdentity
from acme_manager.server.ring.interfaces import GuardedFence, QuorumStatus, SeedConnector
from acme_manager.server.ring.member_registry import MemberRegistry
from acme_manager.server.ring.seeds import Seed
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.types import Address

_log = structlog.get_logger(__name__)

_RESOLVE_INTERVAL_SECONDS = 60.0
_RESOLVE_INTERVAL_WHILE_ALONE_SECONDS = 5.0
_POLL_INTERVAL_SECONDS = 0.05

ResolveSeeds = Callable[[Iterable[Seed]], Awaitable[Sequence[Address]]]


class PeerDiscovery:
    """Finds this node's cluster by resolving the seeds and requesting their state.

    Discovery continues for as long as the node runs, because members may come back at other addresses.
    """

    def __init__(  # noqa: PLR0913 each dependency is explicit
        self,
        settings: RingSettings,
        address: Address,
        *,
        resolve: ResolveSeeds,
        connector: SeedConnector,
        member_registry: MemberRegistry,
        cluster_identity: ClusterIdentity,
        fences: GuardedFence,
        quorum: QuorumStatus,
        synced: trio.Event,
    ) -> None:
        self._settings = settings
        self._address = address
        self._resolve = resolve
        self._connector = connector
        self._member_registry = member_registry
        self._cluster_identity = cluster_identity
        self._fences = fences
        self._quorum = quorum
        self._synced = synced  # set after the first sync of the shared map
        self.contacted_addresses = set[Address]()  # asked for their state, successfully or not
        self._seeds: Sequence[Address] | None = None  # None: not looked up yet

    async def run(self) -> None:
        """Resolve the seeds periodically, and pass their addresses to the connector. Never returns."""
        while True:
            seeds = self._settings.list_seeds(self._quorum.voters)
            self._seeds = addresses = [address for address in await self._resolve(seeds) if address != self._address]
            self.contacted_addresses.intersection_update(addresses)
            self._connector.set_seeds(addresses)
            await trio.sleep(
                _RESOLVE_INTERVAL_SECONDS
                if self._member_registry.list_live_peers()
                else _RESOLVE_INTERVAL_WHILE_ALONE_SECONDS
            )

    def contact_seeds_again(self) -> None:
        """Contact the seeds without waiting for the next retry, because this node has a new gossip key."""
        if self._seeds:
            self._connector.set_seeds(())
            self._connector.set_seeds(self._seeds)

    async def wait_for_initial_state(self) -> None:
        """Wait until this node has its cluster's state, there is no state to wait for, or the wait times out."""
        timeout = self._settings.startup_sync_timeout
        synced = self._synced
        with trio.move_on_after(timeout) as scope:
            while not synced.is_set() and not self._is_alone() and not self.join_foreign_cluster_if_needed():
                with trio.move_on_after(_POLL_INTERVAL_SECONDS):
                    await synced.wait()
            while self.join_foreign_cluster_if_needed():  # noqa: ASYNC110 several different events may end the wait
                await trio.sleep(_POLL_INTERVAL_SECONDS)
        if scope.cancelled_caught:
            _log.warning(
                "no other node has sent the cluster state in time; starting without it. If other nodes are running, "
                "check that the gossip port is open for TCP and UDP",
                seconds=timeout,
                address=self._address[0],
            )

    def join_foreign_cluster_if_needed(self) -> bool:
        """Join another cluster provisionally, if it is the only one found after all seeds were contacted.

        Return True while such a join is pending or in progress.
        """
        cluster_identity = self._cluster_identity
        foreign_node = cluster_identity.find_foreign_node_to_join(
            self._member_registry.list_live_peers(), trio.current_time()
        )
        if foreign_node is not None and self._has_contacted_all_seeds():
            cluster_identity.join_provisionally(foreign_node)
            self._connector.exchange_state(foreign_node)
        return foreign_node is not None or cluster_identity.awaits_watermark

    def _is_alone(self) -> bool:
        """Return whether there is no state to wait for: no seed is an ACME Manager node, no other voter is known."""
        search_finished = self._fences.fence_read_attempted and self._has_contacted_all_seeds()
        other_voters = (
            set(self._quorum.voters) - {self._settings.name} if not self._settings.force_new_cluster else set()
        )
        return search_finished and not self._member_registry.list_live_peers() and not other_voters

    def _has_contacted_all_seeds(self) -> bool:
        return self._seeds is not None and self.contacted_addresses >= set(self._seeds)
