"""Background maintenance of the storage cluster: membership, votes, leader handover and secret rotation."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.address import join_host_port
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.administration import RaftState, fetch_raft_state
from acme_manager.server.embedded_storage.certificates import (
    derive_ca_name,
    has_clock_changed_since_election,
    replace_raft_certificate,
)
from acme_manager.server.embedded_storage.decisions import (
    CLUSTER_COMPONENT,
    STEP_DOWN,
    PeerDataState,
    RaftMembership,
    RaftServer,
    describe_down_voters,
    describe_foreign_storage_members,
    describe_missing_leader,
    determine_membership,
    format_name_list,
    has_voter_with_free_disk,
    plan_membership_changes,
)
from acme_manager.server.embedded_storage.folder import DataMarker, format_error_with_filename
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.node import (
    RunningBao,
    StorageKeys,
    StorageNode,
    StorageNodeAddress,
    resolve_host_addresses,
    retire_old_secret,
)
from acme_manager.server.embedded_storage.stateful_set import VOTERS_KEY
from acme_manager.server.embedded_storage.step_down import step_down

_log = structlog.get_logger(__name__)


_CHECK_INTERVAL_SECONDS = 2.0
_SINGLE_NODE_CHECK_INTERVAL_SECONDS = 10.0
_FOREIGN_MEMBER_CHECK_INTERVAL_SECONDS = 30.0
_KEY_CHECK_INTERVAL_SECONDS = 10.0
_MEMBER_REFRESH_INTERVAL_SECONDS = 10.0  # on followers; the leader reads the members before each change
_DISK_HANDOVER_COOLDOWN_SECONDS = 600.0  # a node with a full disk that is elected again stays the leader this long
_PROBLEM_GRACE_SECONDS = 10.0  # a shorter problem, such as an election or a restart, is not reported


async def maintain_raft_cluster(
    node: StorageNode, bao: RunningBao, marker: DataMarker, metrics: EmbeddedMetrics
) -> RaftMembership:
    """Maintain the cluster's membership. Return when this node can't continue with its current data."""
    if node.address is None or node.address.is_detached:
        await trio.sleep_forever()
    return await _RaftMaintenance(node, bao, marker, metrics).run()


class _RaftMaintenance:
    """The maintenance loop of the storage cluster on one node. `marker` identifies the data that this node has."""

    def __init__(
        self,
        node: StorageNode,
        bao: RunningBao,
        marker: DataMarker,
        metrics: EmbeddedMetrics,
    ) -> None:
        self.node = node
        self.bao = bao
        self.marker = marker
        self.metrics = metrics
        self._hosts: Collection[str] = self._place.members  # of all members: there may be more than this node lists
        self._leaderless_since = ""  # empty while there is a leader
        self._last_leader: str | None = None  # a server ID; empty without a leader, and None before the first check
        self._problem = ""
        self._problem_since = 0.0
        self._foreign_members_message = ""
        self._next_foreign_member_check = 0.0
        self._old_secret = node.keys.previous  # while it is to be retired
        self._next_key_check = self._next_disk_handover = 0.0
        self._certificate_checked_at_index: int | None = None
        self._next_member_refresh = 0.0
        self._address_problem = ""
        self._recorded_voters = ""

    @property
    def _place(self) -> StorageNodeAddress:
        assert self.node.address is not None
        return self.node.address

    async def run(self) -> RaftMembership:
        """Run until this node is no longer a member at its address, and return its new status."""
        state: RaftState | None = None
        while True:
            await self._wait_for_next_check(state)
            if trio.current_time() > self._next_member_refresh:
                await self._refresh_members()
            try:
                state = await fetch_raft_state(self.bao.admin_client)
            except (
                VaultNoResponseError,
                VaultResponseError,
            ):
                # There is no leader, or one of which our OpenBao does not know.
                state = None
            self._log_leader_change(state)
            try:
                membership = await (
                    self._maintain_with_leader(state) if state else self._check_membership_without_leader()
                )
            except (VaultNoResponseError, VaultResponseError) as error:
                _log.warning(
                    "storage cluster maintenance failed; retrying. If this persists, run 'acme-manager-server "
                    "storage status'",
                    error=str(error),
                    alerted_as="storage",
                )
                continue
            except OSError as error:  # too many files are open, or the disk is full: OpenBao goes on
                self._report_problem(
                    f"storage cluster maintenance fails on this node: {format_error_with_filename(error)}"
                )
                continue
            if membership is not RaftMembership.MEMBER:
                return membership

    def _log_leader_change(self, state: RaftState | None) -> None:
        """Log storage elections on every node, because the log of a node that has stopped may be lost."""
        leader = state.leader if state else ""
        if leader == self._last_leader:
            return
        if not leader:
            _log.info("this node reaches no storage leader; requests wait for the storage election")
        elif self._last_leader is not None:
            _log.info("storage has elected a leader", leader=leader)
        self._last_leader = leader

    async def _maintain_with_leader(self, state: RaftState) -> RaftMembership:
        servers = state.servers.values()
        membership = await self._check_own_membership(self.bao.admin_client, state)
        if membership is not RaftMembership.MEMBER:
            return membership
        self.node.raft_hosts = frozenset(server.host for server in servers)
        self._hosts = {*self._place.members, *self.node.raft_hosts}
        self._leaderless_since = ""
        self._set_failure_tolerance_metric(state.failure_tolerance)
        self._report_problem(
            self._address_problem
            or describe_down_voters(servers, state.failure_tolerance)
            or await self._check_for_foreign_members(servers)
            or self.node.stateful_set_error
        )
        for server in servers:
            if server.host in self.node.hosts_to_remove:
                await self._change_raft_membership("remove-peer", server.id)
        self.node.hosts_to_remove.clear()
        if state.leader == self.marker.node_id:
            for change, server_id in await self._plan_membership_changes(servers):
                if change == STEP_DOWN:
                    _log.info("this node was scaled away; handing storage leadership to another node")
                    await step_down(self.node, self.bao.admin_client)
                    return membership
                await self._change_raft_membership(change, server_id)
            if trio.current_time() > self._next_key_check:
                self._next_key_check = trio.current_time() + _KEY_CHECK_INTERVAL_SECONDS
                await self._check_raft_certificate(state)
                if len(servers) > 1 and await has_clock_changed_since_election(self.bao.admin_client):
                    _log.warning(
                        "the clock was corrected, so other nodes reject this node's storage certificate; handing "
                        "storage leadership to another node. No action is needed"
                    )
                    await self._step_down_as_leader("clock")
                if self._old_secret:
                    await self._finish_secret_rotation(self._old_secret, [server.host for server in servers])
            await self._hand_over_if_disk_low(servers)
            await self._record_voters(servers)
        else:
            self._recorded_voters = ""  # another leader may change the record
        return membership

    async def _check_raft_certificate(self, state: RaftState) -> None:
        """Replace OpenBao's own Raft certificate. Only a write changes the certificate, so idle storage is not read."""
        applied_index = max(server.last_index for server in state.servers.values())
        if applied_index != self._certificate_checked_at_index:
            await replace_raft_certificate(self.bao.admin_client, self.node.keys.raft)
            self._certificate_checked_at_index = applied_index

    async def _wait_for_next_check(self, state: RaftState | None) -> None:
        """Wait between two checks. A healthy single node waits longer, unless a health check of OpenBao fails."""
        if state is None or len(state.servers) > 1 or self.node.may_have_peers or self._problem:
            await trio.sleep(_CHECK_INTERVAL_SECONDS)
            return
        with trio.move_on_after(_SINGLE_NODE_CHECK_INTERVAL_SECONDS):
            await self.bao.found_inactive.wait()

    async def _record_voters(self, servers: Collection[RaftServer]) -> None:
        """In a StatefulSet, write the names of the voting pods to the ConfigMap if the names have changed."""
        stateful_set = self.node.stateful_set
        voters = ",".join(sorted(server.host.partition(".")[0] for server in servers if server.is_voter))
        if stateful_set is None or self.node.stateful_set_error or voters == self._recorded_voters:
            return
        try:
            await stateful_set.update_config_map(VOTERS_KEY, voters)
        except StorageUnavailable:
            return
        except StorageDenied:
            pass  # the ConfigMap is optional, and the storage markers report the missing permission
        self._recorded_voters = voters

    async def _refresh_members(self) -> bool:
        self._next_member_refresh = trio.current_time() + _MEMBER_REFRESH_INTERVAL_SECONDS
        return await self.node.refresh_members()

    async def _plan_membership_changes(self, servers: Collection[RaftServer]) -> Sequence[tuple[str, str]]:
        """Return the changes that are due. A server departs only on a current response of the API server."""
        are_members_current = await self._refresh_members()
        departing_hosts = {server.host for server in servers if self.node.is_host_scaled_away(server.host)}
        if departing_hosts and not are_members_current:
            return ()
        changes = plan_membership_changes(servers, departing_hosts)
        if not any(change == "promote" for change, _ in changes):
            return changes
        # A node restarts its OpenBao after joining. Two such voters would take the quorum from a single leader.
        candidates = {server.host for server in servers if server.healthy and not server.is_voter} - departing_hosts
        peers = await self.node.make_peer_client().query_peers(candidates)
        starting_hosts = {host for host, peer in peers.items() if peer.is_joining or not peer.cluster}
        servers = [replace(server, healthy=False) if server.host in starting_hosts else server for server in servers]
        return plan_membership_changes(servers, departing_hosts)

    async def _hand_over_if_disk_low(self, servers: Collection[RaftServer]) -> None:
        """Hand leadership to another node before this node's disk is full.

        The new leader may be low on space too, and hand over as well. A cooldown keeps the nodes from alternating.
        """
        free, is_low = self.node.folder.check_free_space()
        if (
            is_low
            and has_voter_with_free_disk(servers, self.node.hosts_with_free_disk)
            and trio.current_time() > self._next_disk_handover
        ):
            self._next_disk_handover = trio.current_time() + _DISK_HANDOVER_COOLDOWN_SECONDS
            _log.warning(
                "the storage disk is nearly full; handing storage leadership to another node. Free up disk space",
                free=f"{free >> 20} MB",
            )
            await self._step_down_as_leader("disk")

    async def _step_down_as_leader(self, reason: str) -> None:
        self.metrics.handovers.labels(str(self.node.folder.path), reason).inc()
        await step_down(self.node, self.bao.admin_client)

    def _set_failure_tolerance_metric(self, failures: int) -> None:
        self.metrics.tolerance.labels(str(self.node.folder.path)).set(failures)

    async def _change_raft_membership(self, change: str, server: str) -> None:
        await self.bao.admin_client.send_request("POST", f"sys/storage/raft/{change}", {"server_id": server})
        _log.info("storage cluster membership changed", change=change, node=server)

    async def _finish_secret_rotation(self, old: StorageKeys, hosts: Collection[str]) -> None:
        """Finish the rotation of the storage secret once every node has the new secret."""
        others = set(hosts) - {self._place.host}
        new_ca_name = derive_ca_name(self.node.keys.ca_key)
        peers = await self.node.make_peer_client().query_peers(others) if others else {}
        if lacking := [host for host, peer in peers.items() if peer.ca_name != new_ca_name]:
            _log.info(
                "storage secret rotation is waiting for nodes that still use the old secret. Configure those nodes "
                "with the same secrets as this node, and restart them one at a time",
                waiting_for=format_name_list(lacking),
            )
            return
        async with self.node.make_admin_client(old) as previous:
            await retire_old_secret(old, self.bao.admin_client, previous)
        self._old_secret = None
        _log.info(
            "all nodes use the new storage secret: remove previous_secret_file from the configuration, and restart "
            "the nodes one at a time. Backups from before the rotation still need the old secret: keep that secret "
            "until you have deleted them, and keep a copy of the new secret away from this host"
        )

    async def _check_own_membership(self, admin_client: BaoAdminClient, state: RaftState) -> RaftMembership:
        """Return this node's status in the cluster that `admin_client` reaches. A node whose address changed leaves."""
        node_id = self.marker.node_id
        membership = determine_membership(node_id, self.node.raft_address, state.servers.values())
        if membership is RaftMembership.MOVED:
            if not await resolve_host_addresses([self._place.host]):
                self._address_problem = (
                    f"this node's new name {self._place.host} does not resolve, so the node keeps its data and stays a "
                    f"member as {state.servers[node_id].host}. Correct DNS, or undo the change of the name (in the "
                    "Helm chart, of clusterDomain)"
                )
                return RaftMembership.MEMBER
            _log.warning(
                "the address of this node has changed; rejoining the storage cluster with the new address. No action "
                "is needed",
                before=state.servers[node_id].address,
            )
            await admin_client.send_request("POST", "sys/storage/raft/remove-peer", {"server_id": node_id})
            return RaftMembership.REMOVED
        return membership

    async def _check_for_foreign_members(self, servers: Collection[RaftServer]) -> str:
        """Return a message about members that belong to another storage cluster, or an empty string."""
        place = self._place
        raft_addresses = {server.address for server in servers}
        if all(join_host_port(member, place.port + 1) in raft_addresses for member in place.other_members):
            self._foreign_members_message = ""
        elif trio.current_time() > self._next_foreign_member_check:
            self._next_foreign_member_check = trio.current_time() + _FOREIGN_MEMBER_CHECK_INTERVAL_SECONDS
            marker = self.marker
            self._foreign_members_message = describe_foreign_storage_members(
                place.host, marker.cluster, marker.forced, await self.node.make_peer_client().query_peers()
            )
        return self._foreign_members_message

    async def _check_membership_without_leader(self) -> RaftMembership:
        """Query the other members while no leader is known here, because they may have removed this node."""
        stored_marker = self.node.folder.data_marker
        if stored_marker is not None and stored_marker.forced > self.marker.forced:
            return RaftMembership.RECOVERED
        # The supervisor reports that, and the other nodes are not at fault.
        if not await self.bao.admin_client.is_responding():
            return RaftMembership.MEMBER
        peers = await self.node.make_peer_client().query_peers(set(self._hosts) - {self._place.host})
        for member, peer in peers.items():
            if peer.data_state is PeerDataState.DATA and peer.cluster == self.marker.cluster:
                with suppress(VaultNoResponseError, VaultResponseError):
                    async with self.node.make_peer_client().make_admin_client(member) as admin_client:
                        if (
                            await self._check_own_membership(admin_client, await fetch_raft_state(admin_client))
                            is RaftMembership.REMOVED
                        ):
                            return RaftMembership.REMOVED
        self._set_failure_tolerance_metric(0)
        self._leaderless_since = self._leaderless_since or f"{SystemClock().now():%H:%M} UTC"
        marker = self.marker
        self._report_problem(
            self._address_problem
            or describe_missing_leader(
                self._place.host,
                marker.cluster,
                marker.forced,
                peers,
                self._leaderless_since,
                follows_stateful_set=self.node.stateful_set is not None,
            )
        )
        return RaftMembership.MEMBER

    def _report_problem(self, problem: str) -> None:
        """Log a problem when it changes, and show it in `/ready`, once it has outlasted the grace period."""
        if problem != self._problem:
            self._problem, self._problem_since = problem, trio.current_time()
        if problem and trio.current_time() < self._problem_since + _PROBLEM_GRACE_SECONDS:
            return
        before = self.node.problems.get(CLUSTER_COMPONENT)
        if problem and problem != before:
            _log.warning(
                "the storage cluster is degraded. Run 'acme-manager-server storage status' to see which nodes are "
                "affected",
                reason=problem,
                alerted_as="storage",
            )
        elif before and not problem:
            _log.info("the storage cluster is healthy again")
        self.node.problems[CLUSTER_COMPONENT] = problem or None
