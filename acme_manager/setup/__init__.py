"""Reads and writes installation files: for the server's `init`, `invite` and `join`, and for the agent's `setup`."""
