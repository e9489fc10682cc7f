"""`client-config.yml`: reading it, and what it can contain."""
