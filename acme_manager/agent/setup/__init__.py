"""Sets up a host for `setup` and `service`: observes the host, plans a desired state, and applies the plan."""
