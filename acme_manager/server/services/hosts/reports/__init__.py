"""Accepts, stores and replicates what agents report about their hosts."""
