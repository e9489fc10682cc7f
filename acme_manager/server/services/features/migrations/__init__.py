"""Host migrations: one install command that gets all the certificates of a host."""
