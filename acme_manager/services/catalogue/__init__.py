"""Presents all certificates and hosts as searchable tables, statistics, reports and metrics."""
