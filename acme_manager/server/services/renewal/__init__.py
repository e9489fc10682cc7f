"""Renewal scheduling: when each certificate is due, and the leader's loop that renews it.

Start with the loop in `renewals.py`. Two pure modules make its decisions: `domain/renewal/plan.py` computes when a
certificate is due, and `domain/orders/causes.py` how soon a failed renewal is retried (`backoff`). `ari.py` and
`crls.py` ask the CAs which certificates to renew early.
"""
