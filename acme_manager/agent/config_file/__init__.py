"""Loads, validates, locks and edits `client-config.yml`. Start reading at `load.py`."""
