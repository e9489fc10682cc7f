"""The issuers and DNS credentials that administrators keep in storage instead of `config.yml`.

Start with store.py, which merges the stored entries into each node's configuration. No other service needs to know
where an entry comes from.
"""
