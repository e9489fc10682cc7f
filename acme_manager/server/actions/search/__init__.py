"""The global search of the web UI, the API and `acme-manager search`. Start reading at `search.py`."""
