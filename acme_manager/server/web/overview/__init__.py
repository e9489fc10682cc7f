"""The Overview page, with its charts."""
