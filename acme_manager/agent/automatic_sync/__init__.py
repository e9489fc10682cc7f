"""What the agent's service and the runs of automatic sync share: the settings, the state, and the web servers' reloads.

The service decides when a run is due, and reports the state. The runs, which edit sites, are in `setup/automatic`.
"""
