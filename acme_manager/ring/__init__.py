"""What makes several nodes one service: who is there, who leads, and the map that all of them share.

One node leads at most, and only while most voters or storage agree. What it writes to the map, every node has soon, and
a node that was away catches up. Nobody here knows what the map contains.

Public modules: `node` is a node's place in the ring, with `settings` and `transport`; `fence_store` and
`storage_guard.identity` are the ring's two records in storage; `seeds` reads the addresses of members. Begin with
docs/internals/leadership.md, then `node.py` and `interfaces.py`. The folders `members`, `election` and `shared_map` are
pure cores; `membership_driver.py`, `election_driver.py` and `replica.py` connect them to the network and the clock.
"""
