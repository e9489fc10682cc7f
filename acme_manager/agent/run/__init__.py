"""The agent's service and its runs, which inspect the host, plan, apply, and report. Start reading at `runner.py`."""
