"""Deployment verification and discovery: which certificate clients get for each name that this host manages.

Start with `verifier.py`, which each run calls. `probe.py` connects to one server, `services.py` probes the services
that `host/listeners.py` finds, for the names that `web_servers.py` and `sites.py` find in their configurations.
`observations.py` evaluates the answers, and `coverage.py` lists what was not verified.
"""
