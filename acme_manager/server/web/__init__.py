"""The web UI: server-rendered pages that load nothing from other hosts and work without JavaScript.

Start with `certificates/table.py`, a typical page, then read `rendering/forms.py`, which handles every form submission.
`routes.py` lists all pages.
"""
