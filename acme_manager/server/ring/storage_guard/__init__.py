"""Keeps a node from leading with storage that is not the cluster's, or that was restored to an older state."""
