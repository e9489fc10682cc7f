"""The handlers of planned steps. `agent/apply.py` selects the handler, and reports its result."""
