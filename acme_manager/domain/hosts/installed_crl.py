"""A CRL that an agent has installed, and when its expiry is worth a warning.

A service that checks revocation refuses every client once one of its CRLs has expired. The server replaces a CRL after
half of its lifetime, so a healthy host never reaches the warning time, however short that lifetime is.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import lru_cache

import attrs

from acme_manager.domain.times import format_utc_time

CRL_EXPIRY_NOTICE = timedelta(days=4)
"""How long before its expiry a CRL causes a warning: three days, plus one for the warning to reach an operator."""
_OVERDUE_SHARE = 0.3  # of the lifetime left; servers of earlier releases replace a CRL when a third is left


@attrs.frozen(kw_only=True)
class InstalledCrl:
    """A CRL in a host's `ISSUER/CA.crl`. Times are in RFC 3339.

    `update_failed` is true if the agent's last run could not bring the file up to date.
    """

    issuer: str = ""
    this_update: str = ""
    next_update: str = ""
    update_failed: bool = False

    @property
    def issued_at(self) -> datetime:
        """The time at which the CA has signed the CRL."""
        return datetime.fromisoformat(self.this_update)

    @property
    def expires_at(self) -> datetime:
        """The time from which services that use the CRL refuse all clients."""
        return datetime.fromisoformat(self.next_update).astimezone(UTC)

    @property
    def overdue_at(self) -> datetime:
        """The time by which a healthy host has replaced the CRL."""
        return _compute_overdue_time(self.this_update, self.next_update)

    def compute_warning_time(self, *, agent_stopped: bool = False) -> datetime:
        """Return the time from which the expiry causes a warning.

        A short-lived CRL gets less than the full notice, unless it is known that no agent will replace it.
        """
        full_notice = self.expires_at - CRL_EXPIRY_NOTICE
        if agent_stopped:
            return full_notice
        return max(full_notice, self.overdue_at)


@lru_cache(maxsize=256)  # all hosts have the same few CRLs
def _compute_overdue_time(this_update: str, next_update: str) -> datetime:
    expires_at = datetime.fromisoformat(next_update).astimezone(UTC)
    lifetime = max(expires_at - datetime.fromisoformat(this_update), timedelta())
    return expires_at - lifetime * _OVERDUE_SHARE


def describe_expiry(expires_at: datetime, *, expired: bool) -> str:
    """Return, for example, `expires on 2027-01-08 09:30 UTC`."""
    verb = "expired" if expired else "expires"
    return f"{verb} on {format_utc_time(expires_at)}"
