"""Preflight checks of a certificate request.

Start with `PreflightChecker` in `check.py`: `_list_async_checks` lists the checks that wait for I/O, and
`check_request` runs the rest. The display names of the checks are in web/templates/certificate_form.html.
"""
