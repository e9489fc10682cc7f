"""Directed scenarios for the lease setting, with three nodes."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from tests.simulation.cluster.node import Node
from tests.simulation.cluster.run import Cluster

_STALL_SECONDS = (2, 3, 4, 5)


def describe_lease(lease: float, seeds: Sequence[int]) -> str:
    """Return a line with the results of one stall of each length, and one crash, per seed."""
    lost_terms = dict.fromkeys(_STALL_SECONDS, 0)
    failovers = []
    for seed in seeds:
        cluster = _start_cluster(seed, lease)
        for seconds in _STALL_SECONDS:
            leader = _settle(cluster)
            term = leader.term()
            leader.pause()
            cluster.harness.run(cluster.harness.now + seconds)
            leader.resume()
            lost_terms[seconds] += _settle(cluster).term() != term
        _settle(cluster).crash()
        failovers.append(cluster.run_until(cluster.leader))
    shares = ", ".join(f"{seconds} s: {count / len(seeds):.0%}" for seconds, count in lost_terms.items())
    return f"lease {lease:g} s: terms lost to stalls of {shares}; median failover {statistics.median(failovers):.1f} s"


def restart_voters_of_isolated_leader(*, downgrades: bool) -> None:
    """Cut off a leader with the longest lease from one voter after the other, and restart each with the shortest.

    With `downgrades`, the second voter returns in an older release. Raises Broken if two nodes lead.
    """
    cluster = _start_cluster(0, 15.0)
    leader = _settle(cluster)
    followers = [node for node in cluster.nodes if node is not leader]
    followers[-1].earlier = float(downgrades)
    for node in followers:
        cluster.network.cut |= {(leader.name, node.name), (node.name, leader.name)}
        node.crash()
        node.leases = (2.0,)
        node.start()
        cluster.harness.run(cluster.harness.now + 16)
    cluster.run_until(lambda: cluster.leader() in followers)


def _start_cluster(seed: int, lease: float) -> Cluster:
    cluster = Cluster(seed)
    cluster.calm = True
    cluster.closing = True
    for node in cluster.nodes:
        node.earlier = 0.0
        node.upgraded_at = 0.0
        node.leases = (lease,)
    cluster.begin()
    cluster.harness.run(8)
    return cluster


def _settle(cluster: Cluster) -> Node:
    """Run until a random phase of the renewals, and return the leader."""
    cluster.run_until(cluster.leader)
    cluster.harness.run(cluster.harness.now + cluster.harness.rng.uniform(1, 2))
    cluster.run_until(cluster.leader)
    leader = cluster.leader()
    assert leader is not None
    return leader
