"""Changes a web server so that clients lose nothing, or else restores its configuration.

Start with `apply.py`. `comparison.py` observes the web server before and after the change: `addresses.py` says where,
`visits.py` acts as a client, and `losses.py` judges the differences. `redirect_visits.py` follows the new redirects.
"""
