"""Background maintenance of the storage cluster: membership, votes, leader handover and secret rotation."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

import structlog
import trio

from acme_manager.config.address import join_host_port
from acme_manager.storage.embedded.admin_client import Keeper
from acme_manager.storage.embedded.administration import RaftState, read_state
from acme_manager.storage.embedded.certificates import (
    authority_name,
    became_active_at_another_time,
    replace_raft_certificate,
)
from acme_manager.storage.embedded.decisions import (
    CLUSTER,
    Holds,
    RaftServer,
    RaftStanding,
    adjust_votes,
    has_successor,
    listed,
    minority,
    risk,
    standing,
    strangers,
)
from acme_manager.storage.embedded.folder import DataMarker, said
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import Place, RunningBao, StorageKeys, StorageNode, retire
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.clock import SystemClock

_log = structlog.get_logger(__name__)


_LOOK = 2.0
_LOOK_AT_STRANGERS = 30.0
_LOOK_AT_KEYS = 10.0
_STAYS = 600.0  # a node with a full disk that is elected again stays the leader this long
_PASSING = 10.0  # a shorter problem, such as an election or a restart, is not reported


async def look_after(
    node: StorageNode, bao: RunningBao, completed: DataMarker, metrics: EmbeddedMetrics
) -> RaftStanding:
    """Maintain the cluster's membership. Return when this node can't continue with its current data."""
    if node.place is None:
        await trio.sleep_forever()
    return await _Care(node, node.place, bao, completed, metrics).run()


class _Care:
    """The maintenance loop of the storage cluster on one node. `marker` identifies the data that this node has."""

    def __init__(
        self, node: StorageNode, place: Place, bao: RunningBao, completed: DataMarker, metrics: EmbeddedMetrics
    ) -> None:
        self.node = node
        self._place = place
        self.bao = bao
        self.completed = completed
        self.metrics = metrics
        self._hosts: Collection[str] = place.members  # of all members: there may be more than this node lists
        self._leaderless = ""  # empty while there is a leader
        self._trouble = ""
        self._trouble_since = 0.0
        self._strangers = ""
        self._ask_strangers_at = 0.0
        self._old_secret = node.keys.previous  # while it is to be retired
        self._look_at_keys_at = self._make_way_at = 0.0

    async def run(self) -> RaftStanding:
        """Run until this node is no longer a member at its address, and return its new status."""
        while True:
            await trio.sleep(_LOOK)
            try:
                state = await read_state(self.bao.keeper)
            except (NoResponse, ErrorResponse):  # there is no leader, or one of which our OpenBao does not know
                state = None
            try:
                membership = await (self._go_by(state) if state else self._ask_around())
            except (NoResponse, ErrorResponse) as error:
                _log.warning(
                    "storage cluster maintenance failed; retrying. If this persists, run 'acme-manager-server "
                    "storage status'",
                    error=str(error),
                    told="storage",
                )
                continue
            except OSError as error:  # too many files are open, or the disk is full: OpenBao goes on
                self._say(f"storage cluster maintenance fails on this node: {said(error)}")
                continue
            if membership is not RaftStanding.MEMBER:
                return membership

    async def _go_by(self, state: RaftState) -> RaftStanding:
        servers = state.servers.values()
        membership = await self._find_standing(self.bao.keeper, state)
        if membership is not RaftStanding.MEMBER:
            return membership
        self._hosts = {*self._place.members, *(server.host for server in servers)}
        self._leaderless = ""
        self._tolerate(state.failure_tolerance)
        self._say(risk(servers, state.failure_tolerance) or await self._find_strangers(servers))
        for server in servers:
            if server.host in self.node.forgotten:
                await self._change("remove-peer", server.id)
        self.node.forgotten.clear()
        if state.leader == self.completed.node_id:
            for change, id in adjust_votes(servers):
                await self._change(change, id)
            if trio.current_time() > self._look_at_keys_at:
                self._look_at_keys_at = trio.current_time() + _LOOK_AT_KEYS
                await replace_raft_certificate(self.bao.keeper, self.node.keys.raft)
                if len(servers) > 1 and await became_active_at_another_time(self.bao.keeper):
                    _log.warning(
                        "the clock was corrected, so other nodes reject this node's storage certificate; handing "
                        "storage leadership to another node. No action is needed"
                    )
                    await self._hand_over("clock")
                if self._old_secret:
                    await self._retire_secret(self._old_secret, [server.host for server in servers])
            await self._make_way(servers)
        return membership

    async def _make_way(self, servers: Collection[RaftServer]) -> None:
        """Hand leadership to another node before this node's disk is full.

        The new leader may be low on space too, and hand over as well. A cooldown keeps the nodes from alternating.
        """
        free, is_low = self.node.folder.room()
        if is_low and has_successor(servers, self.node.roomy) and trio.current_time() > self._make_way_at:
            self._make_way_at = trio.current_time() + _STAYS
            _log.warning(
                "the storage disk is nearly full; handing storage leadership to another node. Free up disk space",
                free=f"{free >> 20} MB",
            )
            await self._hand_over("disk")

    async def _hand_over(self, reason: str) -> None:
        self.metrics.handovers.labels(str(self.node.folder.path), reason).inc()
        await self.bao.keeper.call("POST", "sys/step-down")

    def _tolerate(self, failures: int) -> None:
        self.metrics.tolerance.labels(str(self.node.folder.path)).set(failures)

    async def _change(self, what: str, server: str) -> None:
        await self.bao.keeper.call("POST", f"sys/storage/raft/{what}", {"server_id": server})
        _log.info("storage cluster membership changed", change=what, node=server)

    async def _retire_secret(self, old: StorageKeys, hosts: Collection[str]) -> None:
        """Finish the rotation of the storage secret once every node has the new secret."""
        others = set(hosts) - {self._place.host}
        new_ca_name = authority_name(self.node.keys.authority)
        peers = await self.node.peers().look(others) if others else {}
        if lacking := [host for host, peer in peers.items() if peer.authority != new_ca_name]:
            _log.info(
                "storage secret rotation is waiting for nodes that still use the old secret. Configure those nodes "
                "with the same secrets as this node, and restart them one at a time",
                waiting_for=listed(lacking),
            )
            return
        async with self.node.keeper(old) as previous:
            await retire(old, self.bao.keeper, previous)
        self._old_secret = None
        _log.info(
            "all nodes use the new storage secret: remove previous_secret_file from the configuration, and restart "
            "the nodes one at a time"
        )

    async def _find_standing(self, keeper: Keeper, state: RaftState) -> RaftStanding:
        """Return this node's status in the cluster that `admin_client` reaches. A node whose address changed leaves."""
        node_id = self.completed.node_id
        membership = standing(node_id, self.node.raft_address, state.servers.values())
        if membership is RaftStanding.MOVED:
            _log.warning(
                "the address of this node has changed; rejoining the storage cluster with the new address. No action "
                "is needed",
                before=state.servers[node_id].address,
            )
            await keeper.call("POST", "sys/storage/raft/remove-peer", {"server_id": node_id})
            return RaftStanding.REMOVED
        return membership

    async def _find_strangers(self, servers: Collection[RaftServer]) -> str:
        """Return a message about members that belong to another storage cluster, or an empty string."""
        place = self._place
        raft_addresses = {server.address for server in servers}
        if all(join_host_port(member, place.port + 1) in raft_addresses for member in place.others):
            self._strangers = ""
        elif trio.current_time() > self._ask_strangers_at:
            self._ask_strangers_at = trio.current_time() + _LOOK_AT_STRANGERS
            marker = self.completed
            self._strangers = strangers(place.host, marker.cluster, marker.forced, await self.node.peers().look())
        return self._strangers

    async def _ask_around(self) -> RaftStanding:
        """Query the other members while no leader is known here, because they may have removed this node."""
        if not await self.bao.keeper.answers():  # the supervisor reports that, and the other nodes are not at fault
            return RaftStanding.MEMBER
        peers = await self.node.peers().look(set(self._hosts) - {self._place.host})
        for member, peer in peers.items():
            if peer.holds is Holds.DATA and peer.cluster == self.completed.cluster:
                with suppress(NoResponse, ErrorResponse):
                    async with self.node.peers().keeper(member) as admin_client:
                        if (
                            await self._find_standing(admin_client, await read_state(admin_client))
                            is RaftStanding.REMOVED
                        ):
                            return RaftStanding.REMOVED
        self._tolerate(0)
        self._leaderless = self._leaderless or f"{SystemClock().now():%H:%M} UTC"
        marker = self.completed
        self._say(minority(self._place.host, marker.cluster, marker.forced, peers, self._leaderless))
        return RaftStanding.MEMBER

    def _say(self, trouble: str) -> None:
        """Log a problem when it changes, and show it in `/ready`, once it has outlasted the grace period."""
        if trouble != self._trouble:
            self._trouble, self._trouble_since = trouble, trio.current_time()
        if trouble and trio.current_time() < self._trouble_since + _PASSING:
            return
        before = self.node.findings.get(CLUSTER)
        if trouble and trouble != before:
            _log.warning(
                "the storage cluster is degraded. Run 'acme-manager-server storage status' to see which nodes are "
                "affected",
                reason=trouble,
                told="storage",
            )
        elif before and not trouble:
            _log.info("the storage cluster is healthy again")
        self.node.findings[CLUSTER] = trouble or None
