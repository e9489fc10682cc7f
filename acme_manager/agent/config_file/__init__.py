"""Loads, validates, locks and edits the configuration file, `client-config.yml`. Start reading at `load.py`."""
