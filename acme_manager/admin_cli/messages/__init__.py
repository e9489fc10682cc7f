"""Errors with their exit codes, and the formatting of text from the server."""
