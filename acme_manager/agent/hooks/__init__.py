"""Parses and runs the commands that the configuration names, such as the reload of a service."""
