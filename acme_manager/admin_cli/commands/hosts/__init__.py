"""The command `host`. host.py assembles its subcommands."""
