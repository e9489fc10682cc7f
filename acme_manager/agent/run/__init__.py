"""The agent's runs: inspect the host, plan, apply, and report. Start reading at `runner.py`."""
