"""Administrative operations on embedded storage: status, creation, node removal and forced recovery."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, EmbeddedStorageUnusable, NotFound
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.decisions import (
    PeerDataState,
    RaftServer,
    describe_down_voters,
    describe_missing_leader,
    describe_remedy_for_down_servers,
    find_reason_to_delay_creation,
    find_reason_to_refuse_recovery,
    format_name_list,
    plan_voter_changes,
)
from acme_manager.server.embedded_storage.folder import DataMarker
from acme_manager.server.embedded_storage.node import CRITICAL_PEER_TIMEOUT_SECONDS, StorageNode

_log = structlog.get_logger(__name__)

_AUTOPILOT_STATE_PATH = "sys/storage/raft/autopilot/state"


class RaftState(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as its leader sees it."""

    leader: str = ""
    failure_tolerance: int = 0
    healthy: bool = False
    servers: Mapping[str, RaftServer] = {}


async def fetch_raft_state(admin_client: BaoAdminClient) -> RaftState:
    """Return the cluster's state, from any of its nodes. Raises NoResponse, ErrorResponse."""
    try:
        return msgspec.convert((await admin_client.send_request("GET", _AUTOPILOT_STATE_PATH)).get("data"), RaftState)
    except msgspec.ValidationError as error:  # a newly elected leader has no state yet
        raise VaultNoResponseError(f"has not reported the storage cluster's state yet: {error}") from None


_CREATION_TIMEOUT_SECONDS = 90.0
_RECOVERY_TIMEOUT_SECONDS = 120.0


class StorageClusterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The health of the storage cluster. `servers` is empty while the cluster has no leader."""

    healthy: bool
    summary: str
    failure_tolerance: int = 0
    servers: Sequence[RaftServer] = ()


async def fetch_cluster_status(node: StorageNode, admin_client: BaoAdminClient) -> StorageClusterStatus:
    """Return the state of all storage nodes, or the reason why the cluster does not report it."""
    try:
        state = await fetch_raft_state(admin_client)
    except (VaultNoResponseError, VaultResponseError):
        assert node.address is not None
        peers = await node.make_peer_client().query_peers()
        place = node.address
        marker = node.folder.data_marker
        if marker is None:
            loss_reason = await node.explain_why_not_to_start_empty(peers.values())
            reason = find_reason_to_delay_creation(
                place.host, place.members, peers, node.folder.skipped_members, loss_reason
            )
            return StorageClusterStatus(
                healthy=False, summary=node.stateful_set_error or reason or "the storage is being created"
            )
        summary = describe_missing_leader(
            place.host, marker.cluster, marker.forced, peers, follows_stateful_set=node.stateful_set is not None
        )
        return StorageClusterStatus(healthy=False, summary=summary)
    tolerance = state.failure_tolerance
    spare = f"{tolerance} of these nodes can fail before writes stop" if tolerance else ""
    risk_summary = describe_down_voters(state.servers.values(), tolerance)
    summary = risk_summary or spare or "No fault tolerance: writes stop if any node fails"
    remedy = describe_remedy_for_down_servers(
        state.servers.values(), follows_stateful_set=node.stateful_set is not None
    )
    return StorageClusterStatus(
        healthy=state.healthy and not node.stateful_set_error,
        summary=". ".join(filter(None, (summary, remedy, node.stateful_set_error))),
        failure_tolerance=tolerance,
        servers=sorted(state.servers.values(), key=lambda server: server.address),
    )


async def list_members_missing_for_creation(node: StorageNode) -> Sequence[str]:
    """Return the members that don't answer. Raises Conflict if storage can't be created without them."""
    assert node.address is not None
    if node.folder.data_marker is not None:
        raise Conflict(
            "embedded storage is already initialized on this node. To see its state, run "
            "`acme-manager-server storage status`"
        )
    place = node.address
    peers = await node.make_peer_client().query_peers()
    missing = [member for member, peer in peers.items() if peer.data_state is PeerDataState.UNKNOWN]
    loss_reason = await node.explain_why_not_to_start_empty(peers.values())
    if reason := find_reason_to_delay_creation(place.host, place.members, peers, missing, loss_reason):
        raise Conflict(reason)
    return missing


async def create_storage_without_missing_members(node: StorageNode) -> Sequence[str]:
    """Make the server create the storage, wait until it exists, and return the missing members. Raises Conflict."""
    missing = await list_members_missing_for_creation(node)
    node.folder.set_skipped_members(missing)
    with raise_on_timeout(
        _CREATION_TIMEOUT_SECONDS,
        Conflict("the server has not created the storage yet; see the server log for the reason"),
    ):
        while node.folder.data_marker is None:  # noqa: ASYNC110 the server does it
            await trio.sleep(0.2)
    return missing


async def plan_node_removal(admin_client: BaoAdminClient, name: str) -> tuple[RaftServer, Sequence[tuple[str, str]]]:
    """Return the lost node with this host or ID, and the voter changes after its removal. Raises NotFound, Conflict."""
    try:
        state = await fetch_raft_state(admin_client)
    except (VaultNoResponseError, VaultResponseError) as error:
        raise Conflict(
            "removing a node requires a majority of the storage nodes to be up; see `acme-manager-server storage "
            "status`"
        ) from error
    target = next((server for server in state.servers.values() if name in {server.host, server.id}), None)
    if target is None:
        raise NotFound(
            f"there is no storage node {name}; the nodes are "
            f"{format_name_list(server.host for server in state.servers.values())}"
        )
    if target.healthy:
        raise Conflict(
            f"{name} is healthy and can't be removed: stop its server first, then wait until `acme-manager-server "
            "storage status` shows it as down"
        )
    return target, plan_voter_changes(server for server in state.servers.values() if server.id != target.id)


async def remove_storage_node(admin_client: BaoAdminClient, name: str) -> None:
    """Remove a permanently lost node, identified by its host or ID. Raises NotFound, Conflict.

    Also restores an odd number of voters. The leader's maintenance would do so only seconds later, and until then,
    stopping another node could lose the quorum.
    """
    target, voter_changes = await plan_node_removal(admin_client, name)
    await admin_client.send_request("POST", "sys/storage/raft/remove-peer", {"server_id": target.id})
    for change, server_id in voter_changes:
        with suppress(VaultResponseError):  # the maintenance has made the same change first, or will retry it
            await admin_client.send_request("POST", f"sys/storage/raft/{change}", {"server_id": server_id})


async def have_other_nodes_quorum(node: StorageNode) -> bool:
    """Return True if the other nodes' storage accepts writes without this node, so this node could copy all data."""
    for member in node.address.other_members if node.address else ():
        async with node.make_peer_client().make_admin_client(member) as admin_client:
            if await _accepts_writes(admin_client):
                return True
    return False


async def _accepts_writes(admin_client: BaoAdminClient) -> bool:
    try:
        await admin_client.log_in()
    except (VaultNoResponseError, VaultResponseError):
        return False
    return True


async def plan_recovery(node: StorageNode, admin_client: BaoAdminClient) -> DataMarker:
    """Return the marker that makes this running node the only member. Raises Conflict unless the quorum is lost."""
    marker = node.folder.data_marker
    if marker is None:
        raise Conflict("recovery refused: this node has no data. Run the command on a node that has kept its data")
    if await _accepts_writes(admin_client) or await have_other_nodes_quorum(node):
        raise Conflict("recovery refused: storage has a quorum. Nodes without data join automatically")
    peers = await node.make_peer_client().query_peers(timeout=CRITICAL_PEER_TIMEOUT_SECONDS)
    reason = node.stateful_set_error or find_reason_to_refuse_recovery(peers)
    if reason:
        raise Conflict(f"recovery refused: {reason}")
    return replace(marker, forced=marker.forced + 1, alone=True)


async def recover_quorum(node: StorageNode, admin_client: BaoAdminClient) -> None:
    """Make the running server continue with its own data, and wait until storage accepts writes. Raises Conflict."""
    node.folder.write_data_marker(await plan_recovery(node, admin_client))
    timeout_error = Conflict("the server has not finished the recovery yet; see the server log for the reason")
    with raise_on_timeout(_RECOVERY_TIMEOUT_SECONDS, timeout_error):
        while not await _accepts_writes(admin_client):  # noqa: ASYNC110 the server does it
            await trio.sleep(0.5)


async def force_single_node_cluster(node: StorageNode) -> None:
    """Make this node the only member of the storage cluster, after the other nodes are permanently lost.

    Raises EmbeddedStorageUnusable if another node still has storage.
    """
    if node.address is None:
        return
    peers = await node.make_peer_client().query_peers(timeout=CRITICAL_PEER_TIMEOUT_SECONDS)
    if alive := [
        member for member, peer in peers.items() if peer.data_state in {PeerDataState.DATA, PeerDataState.HIDDEN}
    ]:
        raise EmbeddedStorageUnusable(
            "--ring.force-new-cluster is only for a permanent loss of quorum, but the storage of "
            f"{format_name_list(alive)} is still running: start this node without the flag, or stop the other nodes "
            "first"
        )
    marker = node.folder.data_marker
    if marker is None:
        return
    _log.warning(
        "forcing a new storage cluster from this node's data alone; changes that only the other nodes have are lost",
        others=format_name_list(node.address.other_members),
        remedy=f"on each of the other nodes, move the contents of {node.folder.path} aside before you start it",
    )
    node.folder.write_data_marker(replace(marker, forced=marker.forced + 1, alone=True))
