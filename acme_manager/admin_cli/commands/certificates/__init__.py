"""The command `certificate`. certificate.py assembles its subcommands."""
