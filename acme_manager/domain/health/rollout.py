"""The deadlines by which a place must serve a new version of a certificate."""

from __future__ import annotations

from datetime import datetime

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import compute_grace_period
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.renewal.plan import RenewalPlan, ValidityPeriod


class Rollout(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The replacement of a previous version, at one place or at all places of a certificate."""

    validity: ValidityPeriod | None  # of the current version
    plan: RenewalPlan | None
    predecessor_end: datetime | None = None  # the reported expiry of the previous version
    is_predecessor_rejected: bool = False  # the previous version is revoked or untrusted
    is_predecessor_leaked: bool = False  # its key is compromised

    @property
    def deadline(self) -> datetime | None:
        """When hosts should have installed the certificate. The grace period ends if a served predecessor expires."""
        if self.validity is None:
            return None
        grace_end = self.validity.start + compute_grace_period(self.validity)
        return grace_end if self.predecessor_end is None else min(grace_end, self.predecessor_end)

    @property
    def predecessor_expires_at(self) -> datetime | None:
        """The expiry of the previous certificate, as reported by hosts or else estimated.

        The estimate assumes that the previous certificate was renewed at the start of a similar renewal window.
        """
        if self.predecessor_end is not None:
            return self.predecessor_end
        if self.validity is None or self.plan is None:
            return None
        window_start = min(max(self.plan.start, self.validity.start), self.validity.end)
        return self.validity.start + (self.validity.end - window_start)

    def is_past_deadline(self, now: datetime) -> bool:
        """Return True if the hosts have had enough time to install the certificate. A revocation leaves no time."""
        deadline = self.deadline
        return deadline is None or now >= deadline or self.is_predecessor_rejected or self.is_predecessor_leaked

    def is_overdue(self, status: HostDeploymentStatus, now: datetime) -> bool:
        """Return True if a host with this status is overdue. Only a pending installation gets a grace period."""
        if status is HostDeploymentStatus.NOT_INSTALLED:
            return self.is_past_deadline(now)
        return status.needs_attention

    def rate_overdue_host(self, now: datetime) -> Severity:
        """Return the severity of a host that still has the previous certificate."""
        expires_at = self.predecessor_expires_at
        has_expired = expires_at is not None and now >= expires_at
        return Severity.BAD if has_expired or self.is_predecessor_rejected else Severity.WARN
