"""Recognizes certificates and CRLs from the server that have expired by this host's clock.

A server offers such files while its clock is behind, for example after its virtual machine was reverted to a snapshot.
"""

from __future__ import annotations

from datetime import datetime

from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.times import format_utc_time, from_unix_milliseconds


def is_expired(expires_at: datetime | None, now: datetime) -> bool:
    """Return True if an expiry time is known and has passed."""
    return expires_at is not None and expires_at <= now


def describe_expired_offer(subject: str, expired_at: datetime) -> str:
    """Return why a certificate or CRL was held back, and what to do."""
    return (
        f"{subject} was not installed, because it expired on {format_utc_time(expired_at)} by this host's clock. "
        "Check the clocks of this host, the server and the CA. If the clocks are right, check the server's alerts"
    )


def would_renewal_be_expired(stored: StoredCertificate, *, server_now: datetime, now: datetime) -> bool:
    """Return True if a successor with the same lifetime would already be expired when this host receives it."""
    leaf = parse_leaf_certificate(stored.cert)
    issued_at = max(leaf.not_before, from_unix_milliseconds(stored.certificate.issued_at))  # CAs backdate
    return server_now + (leaf.not_after - issued_at) <= now
