"""Certificates that were found on hosts, by scans or in CT logs."""
