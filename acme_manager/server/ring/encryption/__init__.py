"""The keys that encrypt gossip: the configured keys, and the key that the cluster generates."""
