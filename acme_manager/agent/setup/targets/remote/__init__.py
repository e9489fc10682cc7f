"""Sets up a target on another system as a destination of this host's agent."""
