"""Tasks of the leader: resuming orders, and comparing the shared map with storage."""
