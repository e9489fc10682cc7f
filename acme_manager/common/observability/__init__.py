"""Logging and the Prometheus registry of a process."""
