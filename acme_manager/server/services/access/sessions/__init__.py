"""Sessions of the web UI."""
