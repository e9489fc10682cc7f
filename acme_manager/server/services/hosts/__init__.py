"""Hosts that run the agent: their enrollment, reports, status and event streams.

Start with `reports/registry.py`, then `status/evaluator.py`. An unused install command is a credential, which
offboarding and the deletion of a team must cancel, so its record is in services/access/install_commands.py.
"""
