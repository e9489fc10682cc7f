"""The version check, which decides whether a candidate may become the current version. Start with check.py."""
