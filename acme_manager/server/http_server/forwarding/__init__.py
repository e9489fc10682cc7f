"""Forwards write requests to the leader."""
