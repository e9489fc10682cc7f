"""Deployment verification and discovery: which certificate clients get for each name that this host manages.

Start with `verifier.py`, which each run calls. `probe.py` connects to one server, `services.py` probes the services
that `listeners.py` finds on this host, and `installed.py` applies the rule in `domain/hosts/verification.py` to the
results.
"""
