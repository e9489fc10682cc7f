"""Parses the command line: command classes, shared options, aliases and shell completion."""
