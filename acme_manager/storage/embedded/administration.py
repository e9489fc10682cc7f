"""Administrative operations on embedded storage: status, creation, node removal and forced recovery."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.errors import Conflict, EmbeddedStorageUnusable, NotFound
from acme_manager.storage.embedded.admin_client import Keeper
from acme_manager.storage.embedded.decisions import (
    Holds,
    RaftServer,
    listed,
    minority,
    risk,
    why_wait,
)
from acme_manager.storage.embedded.node import CAREFUL, StorageNode
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.concurrency import ending_after

_log = structlog.get_logger(__name__)

_STATE = "sys/storage/raft/autopilot/state"


class RaftState(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as its leader sees it."""

    leader: str = ""
    failure_tolerance: int = 0
    healthy: bool = False
    servers: Mapping[str, RaftServer] = {}


async def read_state(keeper: Keeper) -> RaftState:
    """Return the cluster's state, from any of its nodes. Raises NoResponse, ErrorResponse."""
    try:
        return msgspec.convert((await keeper.call("GET", _STATE)).get("data"), RaftState)
    except msgspec.ValidationError as error:  # a newly elected leader has no state yet
        raise NoResponse(f"has not reported the storage cluster's state yet: {error}") from None


_CREATION = 90.0


class StorageStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The health of the storage cluster. `servers` is empty while the cluster has no leader."""

    healthy: bool
    summary: str
    failure_tolerance: int = 0
    servers: Sequence[RaftServer] = ()


async def read_status(node: StorageNode, keeper: Keeper) -> StorageStatus:
    """Return the state of all storage nodes, or the reason why the cluster does not report it."""
    try:
        state = await read_state(keeper)
    except (NoResponse, ErrorResponse):
        assert node.place is not None
        peers = await node.peers().look()
        place = node.place
        marker = node.folder.completed
        if marker is None:
            reason = why_wait(place.host, place.members, peers, node.folder.without)
            return StorageStatus(healthy=False, summary=reason or "the storage is being created")
        return StorageStatus(healthy=False, summary=minority(place.host, marker.cluster, marker.forced, peers))
    tolerance = state.failure_tolerance
    spare = f"{tolerance} of these nodes can fail before writes stop" if tolerance else ""
    risk_summary = risk(state.servers.values(), tolerance)
    return StorageStatus(
        healthy=state.healthy,
        summary=risk_summary or spare or "No fault tolerance: writes stop if any node fails",
        failure_tolerance=tolerance,
        servers=sorted(state.servers.values(), key=lambda server: server.address),
    )


async def create(node: StorageNode) -> Sequence[str]:
    """Make the server create the storage, wait until it exists, and return the missing members. Raises Conflict."""
    assert node.place is not None
    if node.folder.completed is not None:
        raise Conflict(
            "embedded storage is already initialized on this node. To see its state, run "
            "`acme-manager-server storage status`"
        )
    place = node.place
    peers = await node.peers().look()
    missing = [member for member, peer in peers.items() if peer.holds is Holds.UNKNOWN]
    if reason := why_wait(place.host, place.members, peers, missing):
        raise Conflict(reason)
    node.folder.create_without(missing)
    with ending_after(
        _CREATION, Conflict("the server has not created the storage yet; see the server log for the reason")
    ):
        while node.folder.completed is None:  # noqa: ASYNC110 the server does it
            await trio.sleep(0.2)
    return missing


async def forget(keeper: Keeper, name: str) -> None:
    """Remove a permanently lost node, identified by its host or ID. Raises NotFound, Conflict."""
    try:
        state = await read_state(keeper)
    except (NoResponse, ErrorResponse) as error:
        raise Conflict(
            "removing a node requires a majority of the storage nodes to be up; see `acme-manager-server storage "
            "status`"
        ) from error
    target = next((server for server in state.servers.values() if name in {server.host, server.id}), None)
    if target is None:
        raise NotFound(
            f"there is no storage node {name}; the nodes are {listed(server.host for server in state.servers.values())}"
        )
    if target.healthy:
        raise Conflict(
            f"{name} is healthy and can't be removed: stop its server first, then wait until `acme-manager-server "
            "storage status` shows it as down"
        )
    await keeper.call("POST", "sys/storage/raft/remove-peer", {"server_id": target.id})


async def others_work(node: StorageNode) -> bool:
    """Return True if the other nodes' storage accepts writes without this node, so this node could copy all data."""
    for member in node.place.others if node.place else ():
        with suppress(NoResponse, ErrorResponse):
            async with node.peers().keeper(member) as admin_client:
                await admin_client.log_in()
                return True
    return False


async def force_alone(node: StorageNode) -> None:
    """Make this node the only member of the storage cluster, after the other nodes are permanently lost.

    Raises EmbeddedStorageUnusable if another node still has storage.
    """
    if node.place is None:
        return
    peers = await node.peers().look(patience=CAREFUL)
    if alive := [member for member, peer in peers.items() if peer.holds in {Holds.DATA, Holds.HIDDEN}]:
        raise EmbeddedStorageUnusable(
            f"-ring.force-new-cluster is only for a permanent loss of quorum, but the storage of {listed(alive)} is "
            "still running: start this node without the flag, or stop the other nodes first"
        )
    marker = node.folder.completed
    if marker is None:
        return
    _log.warning(
        "forcing a new storage cluster from this node's data alone; changes that only the other nodes have are lost",
        others=listed(node.place.others),
        remedy=f"on each of the other nodes, move the contents of {node.folder.path} aside before you start it",
    )
    node.folder.complete(replace(marker, forced=marker.forced + 1, alone=True))
