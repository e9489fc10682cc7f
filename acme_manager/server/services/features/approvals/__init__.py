"""Approval requests for the names that teams protect."""
