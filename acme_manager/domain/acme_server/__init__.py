"""Rules and texts for the users of the ACME server."""
