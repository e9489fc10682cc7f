"""Applies a plan in fixed stages. Only the setup commands do that, and never the agent's service."""
