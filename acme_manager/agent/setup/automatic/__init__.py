"""Automatic sync: the planner of `sync`, restricted to what needs no person. Start reading at `runner.py`."""
