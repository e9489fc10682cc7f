"""Configures the agent and the host's web server for `acme-manager-client setup`."""
