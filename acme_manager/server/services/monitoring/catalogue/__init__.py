"""Presents all certificates as searchable tables, statistics and metrics."""
