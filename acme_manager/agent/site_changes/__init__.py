"""Compares a host's sites with its certificates, for `sync` and for the reports of the agent's service."""
