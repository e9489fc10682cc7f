"""The agent's configuration file, `client-config.yml`: its model, loading and validation."""
