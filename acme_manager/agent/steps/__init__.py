"""The handlers of planned steps. `agent/phases/apply.py` selects the handler, and reports its result."""
