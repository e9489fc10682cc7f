"""The replicated state of the cluster: in-memory tables, shared records and the index snapshot."""
