"""`export`, `diff` and `apply`: teams, named tokens and certificates with server-generated keys in one YAML file."""
