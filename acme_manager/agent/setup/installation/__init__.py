"""The agent as it is installed on this host: its files, its configuration, its systemd service and its package."""
