"""The event streams of waiting agents, and which hosts are connected."""
