"""Compares a host's sites with its certificates. `sync` applies the differences, and the agent's service reports them."""
