"""Routes for the cluster and its nodes."""
