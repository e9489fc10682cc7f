"""Collections: the one way to store, replicate, reload and restore a kind of record."""
