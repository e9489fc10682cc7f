"""Use cases and their state, independent of any HTTP request.

The packages form layers, which pyproject.toml lists. A package's `wiring.py` creates its services and registers their
background tasks; the `wiring.py` here connects the packages.
"""
