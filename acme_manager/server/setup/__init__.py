"""Reads and writes installation files for `init`, `invite` and `join`."""
