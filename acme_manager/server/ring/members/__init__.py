"""Cluster membership: memberlist's SWIM with Lifeguard. Performs no I/O."""
