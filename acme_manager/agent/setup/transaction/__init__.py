"""Changes a web server so that clients lose nothing, or else restores its configuration.

Start with `apply.py`. `comparison.py` observes the web server before and after the change: `addresses.py` says where,
`losses.py` judges the differences, and `redirect_visits.py` follows the new redirects.
"""
