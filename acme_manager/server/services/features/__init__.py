"""The optional features, one package for each. The core imports none of these packages.

A feature calls the core, subscribes to its changes, or implements one of its ports (services/core.py).
"""
