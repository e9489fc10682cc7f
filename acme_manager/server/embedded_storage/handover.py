"""The storage side of a rolling restart: hand over before a node stops, and verify its membership after it starts."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import structlog
import trio

from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.administration import fetch_raft_state
from acme_manager.server.embedded_storage.decisions import CLUSTER_COMPONENT, RaftServer, plan_voter_changes
from acme_manager.server.embedded_storage.node import StorageNode
from acme_manager.server.embedded_storage.step_down import step_down

_log = structlog.get_logger(__name__)

_POLL_SECONDS = 0.1
_STEP_DOWN_TIMEOUT_SECONDS = 8.0
_DEPARTURE_TIMEOUT_SECONDS = 20.0


async def hand_over_storage(node: StorageNode) -> None:
    """Prepare the storage cluster for the stop of this node, within a limited time. OpenBao keeps running.

    After a scale-down, every stopping node waits until the surplus nodes have lost their votes: Kubernetes replaces a
    remaining pod at the same time if the pod template has changed too. A remaining node keeps its vote, and only gives
    up the leadership.
    """
    if node.address is None or node.folder.data_marker is None:
        return
    async with node.make_admin_client(node.keys) as admin_client:
        if await node.refresh_members():
            await _wait_until_surplus_nodes_are_demoted(node, admin_client)
        try:
            with trio.fail_after(_STEP_DOWN_TIMEOUT_SECONDS):
                await _step_down_if_leader(node, admin_client)
        except (VaultNoResponseError, VaultResponseError, trio.TooSlowError) as error:
            _log.warning(
                "the storage handover failed; this node stops anyway, and the remaining nodes elect a storage leader. "
                "No action is needed",
                reason=str(error) or "no other node became active in time",
                alerted_as="storage",
            )


async def _wait_until_surplus_nodes_are_demoted(node: StorageNode, admin_client: BaoAdminClient) -> None:
    """Wait until the maintenance of the storage leader has withdrawn the votes of all pods that were scaled away."""
    with trio.move_on_after(_DEPARTURE_TIMEOUT_SECONDS):
        while True:
            with suppress(VaultNoResponseError, VaultResponseError):
                servers = (await fetch_raft_state(admin_client)).servers.values()
                voter_hosts = [server.host for server in servers if server.is_voter]
                if voter_hosts and not any(map(node.is_host_scaled_away, voter_hosts)):
                    if node.is_scaled_away:
                        _log.info("this node was scaled away, and has left the storage quorum")
                    return
            await trio.sleep(_POLL_SECONDS)
    if node.is_scaled_away:
        _log.warning(
            "this node was scaled away, but could not leave the storage quorum. Run 'acme-manager-server storage "
            "status' on a remaining node. If storage has no leader, scale up again, and scale down when all nodes are "
            "healthy"
        )


async def _step_down_if_leader(node: StorageNode, admin_client: BaoAdminClient) -> None:
    """Step down, and wait for the next leader, unless storage stops with this node anyway."""
    if (await admin_client.fetch_health()).standby or not (await fetch_raft_state(admin_client)).failure_tolerance:
        return
    await step_down(node, admin_client)
    while True:
        await trio.sleep(_POLL_SECONDS)
        with suppress(VaultNoResponseError, VaultResponseError):
            if (await admin_client.fetch_health()).standby:
                await admin_client.log_in()
                _log.info("handed storage leadership to another node")
                return


class RejoinCheck:
    """Checks whether this node's storage can take the place of another node after its start."""

    def __init__(self, node: StorageNode) -> None:
        self._node = node
        self._required_index = 0  # of a Raft entry that was written after this node's start

    async def find_error(self) -> str | None:
        """Return why this node's storage has not fully rejoined yet, or None."""
        marker = self._node.folder.data_marker
        if marker is None:
            return "this node has not joined the storage cluster yet"
        try:
            servers = await self._fetch_servers()
        except (VaultNoResponseError, VaultResponseError):
            return "this node's storage has no contact with a storage leader yet"
        server = servers.get(marker.node_id)
        if server is None or not server.healthy:
            return "the storage leader does not report this node as healthy yet"
        if server.address != self._node.raft_address:
            return self._node.problems.get(CLUSTER_COMPONENT) or "this node has not rejoined with its new address yet"
        # Health rests on heartbeats that the followers send. These succeed even while the leader still connects to a
        # follower's previous address.
        if server.last_index < self._required_index:
            return "this node's storage has not received the latest writes from the storage leader yet"
        if ("promote", server.id) in plan_voter_changes(servers.values()):
            return "this node's storage is not a voter yet"
        return None

    async def _fetch_servers(self) -> Mapping[str, RaftServer]:
        """Return the servers by ID. The first call also makes the write that this node has to receive."""
        async with self._node.make_admin_client(self._node.keys) as admin_client:
            servers = (await fetch_raft_state(admin_client)).servers
            if not self._required_index:
                await admin_client.log_in()
                self._required_index = max((server.last_index for server in servers.values()), default=0) + 1
        return servers
