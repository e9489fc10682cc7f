"""Decides when a node that has just started can take the place of another node, so that a rollout may continue."""

from __future__ import annotations

import math
import secrets
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
import structlog
import trio

from acme_manager.common.ports.cluster import Cluster, ClusterPort
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.services.runtime.readiness import (
    HealthCheck,
    NodeHealthChecker,
    check_cluster_readiness,
    run_check_with_timeout,
)
from acme_manager.server.services.state.tables import NodeAttribute

if TYPE_CHECKING:
    from acme_manager.server.embedded_storage.node import StorageNodeAddress

_log = structlog.get_logger(__name__)

_CHECK_INTERVAL_SECONDS = 1.0
_CONNECT_TIMEOUT_SECONDS = 1.0
_REQUIRED_CONNECTIONS = 3  # in a row: cluster DNS usually has several servers, each with its own cache
_CLUSTER_OUTAGE_SECONDS = 60.0


class StorageEndpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The Raft endpoint that a node announces by gossip.

    `start_id` is new at each start. `address` is the IP address to which `host` must lead, or empty for any address.
    `reached` has the `start_id` of each other node to which this node has connected.
    """

    start_id: str
    host: str
    port: int
    address: str = ""
    reached: frozenset[str] = frozenset()


class StorageReachability:
    """Tests whether this node reaches the storage of nodes that have started, and learns which nodes reach this one.

    A restarted pod keeps its name but has a new address, and DNS caches return the old address for a while.
    """

    def __init__(self, ring: ClusterPort, address: StorageNodeAddress) -> None:
        self._node_name = ring.name
        self._attribute = NodeAttribute(ring, "storage endpoint")
        self._endpoint = StorageEndpoint(
            start_id=secrets.token_hex(4), host=address.host, port=address.port + 1, address=address.expected_address
        )
        self._connections = Counter[str]()  # consecutive successes, by start ID

    async def run(self) -> None:
        """Test each start of another node until it is reachable, and publish the results. Never returns."""
        other_node_seen = trio.Event()

        def on_endpoint_changed(node: str, _value: bytes | None) -> None:
            if node != self._node_name:
                other_node_seen.set()

        with self._attribute.watch_changes(on_endpoint_changed):
            while True:
                await self.check_other_nodes()
                await trio.sleep(_CHECK_INTERVAL_SECONDS)
                await other_node_seen.wait()

    async def check_other_nodes(self) -> None:
        """Connect once to each node that is not known to be reachable, and publish the results."""
        endpoints = self._read_other_endpoints().values()
        pending = [endpoint for endpoint in endpoints if endpoint.start_id not in self._endpoint.reached]
        for endpoint, is_reachable in zip(pending, await map_concurrently(_can_connect, pending), strict=True):
            if is_reachable:
                self._connections[endpoint.start_id] += 1
            else:
                del self._connections[endpoint.start_id]
        self._connections = Counter({endpoint.start_id: self._connections[endpoint.start_id] for endpoint in endpoints})
        reached = frozenset(start_id for start_id, count in self._connections.items() if count >= _REQUIRED_CONNECTIONS)
        self._endpoint = msgspec.structs.replace(self._endpoint, reached=reached)
        self._attribute.publish(msgspec.json.encode(self._endpoint, order="deterministic"))

    async def check_reached_by_all(self) -> str | None:
        """Return an error that names the running nodes that do not reach this node's storage yet, or None."""
        endpoints = self._read_other_endpoints()
        waiting = sorted(name for name, other in endpoints.items() if self._endpoint.start_id not in other.reached)
        if not waiting:
            return None
        return (
            f"this node's storage at {self._endpoint.host}, port {self._endpoint.port}, is not reachable yet from "
            f"{', '.join(waiting)}. If this lasts longer than a minute, check DNS and the firewall or network policy"
        )

    def _read_other_endpoints(self) -> dict[str, StorageEndpoint]:
        """Return the endpoints of the other running nodes, by node name."""
        endpoints = {}
        for name, value in self._attribute.values_of_other_nodes().items():
            with suppress(msgspec.DecodeError):
                endpoints[name] = msgspec.json.decode(value, type=StorageEndpoint)
        return endpoints


async def _can_connect(endpoint: StorageEndpoint) -> bool:
    with trio.move_on_after(_CONNECT_TIMEOUT_SECONDS), suppress(OSError, ValueError, OverflowError):
        async with await trio.open_tcp_stream(endpoint.host, endpoint.port) as stream:
            # Another pod may have received the old address.
            return endpoint.address in {"", stream.socket.getpeername()[0]}
    return False


async def track_rollout_readiness(health: NodeHealthChecker, ring: ClusterPort, *storage_checks: HealthCheck) -> None:
    """Keep `health.rollout_error` current, and return once this node has fully rejoined the cluster.

    The error is also cleared while the whole cluster has long been without a leader. Waiting then protects nothing, and
    would block the rollout that repairs the cluster. A node that is only cut off from the leader sees the leader's
    heartbeats in storage, and keeps its error: the rollout would otherwise cut off the remaining nodes too.
    """
    heartbeat_seen_at = -math.inf
    while error := await _find_rollout_error(ring, storage_checks):
        if ring.get_unreachable_leader() is not None:
            heartbeat_seen_at = trio.current_time()
        outage_seconds = min(ring.get_leaderless_seconds(), trio.current_time() - heartbeat_seen_at)
        health.rollout_error = None if outage_seconds >= _CLUSTER_OUTAGE_SECONDS else error
        await trio.sleep(_CHECK_INTERVAL_SECONDS)
    health.rollout_error = None
    _log.debug("this node has fully joined the cluster; a rollout can continue")


def is_rollout_exempt_from_isolation(ring: Cluster) -> bool:
    """Return True if the whole cluster seems to be down, so that the rollout that repairs it must not be blocked."""
    return ring.get_unreachable_leader() is None and ring.get_leaderless_seconds() >= _CLUSTER_OUTAGE_SECONDS


async def _find_rollout_error(ring: ClusterPort, storage_checks: tuple[HealthCheck, ...]) -> str | None:
    if error := await check_cluster_readiness(ring):
        return error
    if leader := ring.get_unreachable_leader():
        return (
            f"this node can't reach the leader '{leader}'. Check that both nodes have the same common.ring_keys, and "
            "that the firewall or network policy allows the ring's port"
        )
    if not ring.is_leader() and ring.get_leader_url() is None:
        return "this node knows no leader yet"
    if not any(member["name"] == ring.name and member.get("voter") for member in ring.describe_members()):
        return "this node does not vote in leader elections yet"
    for check in storage_checks:  # only now, because a check may need to know the other nodes
        if error := await run_check_with_timeout(check):
            return error
    return None
