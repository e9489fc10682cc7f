"""Applies a plan. `executor.py` selects the handler of each step, and `deployment.py` updates the services."""
