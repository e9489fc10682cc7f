"""Converts the files that earlier releases of the agent have written. No other package knows their shapes."""
