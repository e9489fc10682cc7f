"""Finds certificates in files, nmap scans and Certificate Transparency logs, for `report` and `--import`."""
