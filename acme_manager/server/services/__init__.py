"""Use cases and their state, independent of any HTTP request.

`features/` has the optional features, and `monitoring/` has alerts, notifications and reports. The other packages do
the main job and administer it. All packages form layers, which importlinter.toml lists.

A package's `wiring.py` creates its services and registers their background tasks. `core.py` connects the packages of
the main job, and the `wiring.py` here adds the rest.
"""
