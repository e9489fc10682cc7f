"""Leader election with votes, leases and terms. Performs no I/O."""
