"""Hosts that run the agent: their reports, their status and their event streams."""
