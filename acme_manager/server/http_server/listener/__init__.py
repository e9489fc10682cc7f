"""Accepts connections, and limits what a client can occupy."""
