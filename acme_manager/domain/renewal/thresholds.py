"""How long before a certificate's expiry each warning starts, and each deadline ends.

A threshold is a share of the lifetime, with a maximum for long lifetimes. A fixed number of days would put a
short-lived certificate past the threshold from the day of its issuance.
"""

from __future__ import annotations

from datetime import timedelta
from typing import NamedTuple


class ExpiryThreshold(NamedTuple):
    """A time before the expiry: the lifetime divided by `divisor`, and at most `maximum`."""

    divisor: int
    maximum: timedelta

    def compute_lead_time(self, lifetime: timedelta) -> timedelta:
        """Return how long before the expiry a certificate with this lifetime reaches the threshold."""
        return min(max(lifetime, timedelta()) / self.divisor, self.maximum)


# The first reminder to replace an imported certificate.
MANUAL_RENEWAL = ExpiryThreshold(3, timedelta(days=45))
# A paused renewal becomes a problem.
PAUSE_WARNING = ExpiryThreshold(4, timedelta(days=30))
# A purchase takes time. The warning still starts after the 30 days before expiry at which many programs renew.
PURCHASE_WARNING = ExpiryThreshold(5, timedelta(days=28))
# A certificate should have been replaced.
EXPIRY_WARNING = ExpiryThreshold(5, timedelta(days=14))
# The version check stops holding a renewal back, which leaves time for retries and for the deployment.
HOLD_DEADLINE = ExpiryThreshold(5, timedelta(days=7))
# The renewal calendar delays a renewal no further.
CALENDAR_DEADLINE = ExpiryThreshold(10, timedelta(days=7))
# A renewal leaves out the names that the CA keeps rejecting.
NAME_OMISSION = ExpiryThreshold(10, timedelta(days=3))
# The expiry is near.
EXPIRY_CRITICAL = ExpiryThreshold(10, timedelta(days=3))
# The latest time to plan the first attempt of a renewal for.
LATEST_FIRST_ATTEMPT = ExpiryThreshold(20, timedelta(days=1))
