"""The web UI: server-rendered pages that load nothing from other hosts and work without JavaScript.

Start with `certificates.py`, a typical page, then read `forms.py`, which handles every form submission. `site.py` lists
all pages.
"""
