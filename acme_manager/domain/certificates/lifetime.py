"""The lifetime of a certificate: what is requested from its CA, and whether the CA has granted it."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.plan import MAX_LIFETIME_DAYS, format_lifetime, get_validity_period
from acme_manager.domain.times import SECONDS_PER_DAY, from_unix_milliseconds

# An order takes time, and clocks differ: a certificate that is this much shorter than requested is as requested.
LIFETIME_TOLERANCE = timedelta(hours=12)
TOLERATED_SHARE = 0.1  # of the requested lifetime, if that is less
# A certificate that lasts longer than the usual three months of ACME may be purchased.
MAX_USUAL_ACME_LIFETIME_SECONDS = 93 * SECONDS_PER_DAY


def compute_lifetime_days_to_request(requested: int, default_days: int, max_days: int) -> int:
    """Return the lifetime to request from an issuer with these settings. For all values, 0 means not set.

    With only a maximum, that is also the default: the CA's own default could exceed it.
    """
    days = requested or default_days or max_days
    return min(days, max_days or MAX_LIFETIME_DAYS)


def describe_shortened_lifetime(certificate: Certificate) -> str:
    """Return a notice if a certificate expires earlier than its request has asked for; otherwise an empty string."""
    validity = get_validity_period(certificate)
    if validity is None or not certificate.days or not certificate.issued_at:
        return ""
    requested = timedelta(days=min(certificate.days, MAX_LIFETIME_DAYS))
    if certificate.acme_not_after:
        requested = from_unix_milliseconds(certificate.acme_not_after) - (validity.end - validity.length)
    if requested - validity.length <= min(LIFETIME_TOLERANCE, requested * TOLERATED_SHARE):
        return ""
    return (
        f"The certificate is valid for {format_lifetime(validity.length)}, not the requested "
        f"{format_lifetime(requested)}. The limit is the issuer's max_days, the CA's own maximum, or the expiry of "
        "the CA certificate."
    )
