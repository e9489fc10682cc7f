"""Renewals: the time of each, and the leader's loop that does them.

Begin with `renewals.py`, the loop. Two pure modules decide for it: `domain/renewal_plan.py` when a certificate is due,
and `domain/causes.py` how soon a renewal that has failed is tried again (`backoff`).
"""
