"""Bulk operations, and the certificates that they select."""
