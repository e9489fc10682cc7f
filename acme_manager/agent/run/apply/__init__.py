"""Applies the steps of a plan, and deploys the certificates to this host's services.

`executor.py` selects the handler of each step. `deployment.py` updates the services, and `hooks.py` reloads them.
"""
