"""Clustering: SWIM membership, leader election, and a map that is replicated to all nodes.

At most one node is the leader, and only while a majority of the voters, or the fence record in storage, confirms it.
The leader's writes to the shared map soon reach every node, and a node that was down catches up. This package does not
interpret the contents of the map.

Public modules: `node` is a node's interface to the cluster, with `settings` and `transport`; `fence_store` and
`storage_guard.identity` are the cluster's records in storage; `seeds` parses and resolves member addresses. Begin
with docs/internals/leadership.md, then `node.py` and `interfaces.py`. The folders `members`, `election` and
`shared_map` are state machines without I/O; `membership_driver.py`, `election_driver.py` and `replica.py` connect them
to the network and the clock.
"""
