"""Decides whether this node is cut off from a working cluster, so that load balancers should prefer other nodes."""

from __future__ import annotations

import trio

from acme_manager.common.errors import NoQuorum
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.server.services.runtime.readiness import HealthProbe, HealthResults
from acme_manager.server.services.state.tables import NodeAttribute

_MAX_LEADERLESS_SECONDS = 10.0  # longer than an election
_MAX_STORAGE_FAILURE_SECONDS = 20.0  # by then, a leader without storage has stepped down
_MIN_FORWARDING_FAILURES = 2  # a single probe also fails just after a leader has crashed


class IsolationMonitor:
    """Combines this node's view of gossip, storage and the leader's API with what the other nodes reach."""

    def __init__(self, cluster: ClusterPort) -> None:
        self._cluster = cluster
        self._reached_leader = NodeAttribute(cluster, "reached-leader")  # the leader whose API a follower reaches
        self._storage_failing_since: float | None = None
        self._unreached_leader: str | None = None
        self._forwarding_failure_count = 0

    def record_storage_check(self, error: str | None) -> None:
        """Record the result of a storage health check."""
        if error is None:
            self._storage_failing_since = None
        elif self._storage_failing_since is None:
            self._storage_failing_since = trio.current_time()

    async def run_forwarding_probe(self, probe: HealthProbe) -> HealthResults:
        """Run the probe of the leader's API, tell the other nodes the outcome, and return the probe's results."""
        leader = self._cluster.get_leader_name()
        results = await probe()
        has_failed = any(results.values())
        if not has_failed or leader != self._unreached_leader:
            self._forwarding_failure_count = 0
        if has_failed:
            self._forwarding_failure_count += 1
            self._unreached_leader = leader
        is_reached = bool(results) and not has_failed and leader != self._cluster.name
        self._reached_leader.publish((leader or "").encode() if is_reached else b"")
        return results

    def explain_missing_leader(self) -> str | None:
        """Return an error if this node knows no leader although the other nodes have, or may have, a leader."""
        advice = get_runbook_entry("forwarding").advice
        leader = self._cluster.get_unreachable_leader()
        if leader is not None:
            return f"this node is cut off: '{leader}' leads the cluster, but can't be reached from this node. {advice}"
        if self._storage_failing_since is None or self._cluster.get_leaderless_seconds() < _MAX_LEADERLESS_SECONDS:
            return None
        error = self._cluster.explain_why_not_writable()
        if not isinstance(error, NoQuorum):
            return None
        return (
            f"this node reaches neither storage nor a majority of the nodes, so it can't check tokens: {error}. "
            f"Start the nodes that are down. If they are running: {advice}"
        )

    def explain_blocked_port(self) -> str | None:
        """Return an error if this follower can't reach storage or the leader's API, while other nodes can."""
        leader = self._cluster.get_leader_name()
        if leader is None or leader == self._cluster.name or self._cluster.is_leader_silent():
            return None
        failing_since = self._storage_failing_since
        if failing_since is not None and trio.current_time() - failing_since >= _MAX_STORAGE_FAILURE_SECONDS:
            return f"this node can't use storage, although the leader '{leader}' can: see the part 'storage'"
        if self._is_unreached(leader) and leader.encode() in self._reached_leader.values_of_other_nodes().values():
            return f"this node can't forward writes to '{leader}', although other nodes can: see the part 'forwarding'"
        return None

    def explain_failed_forwarding(self) -> str | None:
        """Return an error if this follower can't reach the current leader's API, even if no other node can."""
        leader = self._cluster.get_leader_name()
        if leader is None or not self._is_unreached(leader):
            return None
        return f"this node can't forward writes to the leader '{leader}': check the network path to the leader's API"

    def _is_unreached(self, leader: str) -> bool:
        return leader == self._unreached_leader and self._forwarding_failure_count >= _MIN_FORWARDING_FAILURES
