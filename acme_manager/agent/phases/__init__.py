"""The phases of `agent/run.py` around planning: inspect the host, apply the plan, export, and record the result."""
