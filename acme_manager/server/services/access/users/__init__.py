"""Invited users and their personal API keys."""
