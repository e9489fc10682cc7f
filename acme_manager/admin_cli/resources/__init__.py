"""Looks up and describes the server's resources, for several commands."""
