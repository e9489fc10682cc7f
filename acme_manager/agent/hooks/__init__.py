"""Runs the commands that the configuration names, such as the reload of a service. Start reading at `runner.py`."""
