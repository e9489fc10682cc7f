"""The Overview page, with its alerts and charts."""
