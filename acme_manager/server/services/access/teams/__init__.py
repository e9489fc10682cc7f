"""Owners, and the teams that give an owner members and limits."""
