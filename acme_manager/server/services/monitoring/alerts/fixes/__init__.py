"""Chooses the advice and the link that fix the condition of a certificate."""
