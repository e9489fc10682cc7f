"""Reads a request: its credentials, query string and body."""
