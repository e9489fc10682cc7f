"""Connects a host to the server with an enrollment token, and chooses the entry for the enrolled certificate."""
