"""The deployment status of a certificate on a host, which the server derives from the host's report."""

from __future__ import annotations

import enum


class HostDeploymentStatus(enum.StrEnum):
    """The deployment status of a certificate on a host, ordered from worst to best."""

    REFUSED = "refused"  # the delivery of the current certificate has failed
    OLD_SERVED = "old_served"  # the current certificate is installed, but a service serves another
    NOT_INSTALLED = "not_installed"  # an old certificate is installed
    NOT_SERVED = "not_served"  # the service serves no certificate, or one for other names
    DELETED = "deleted"  # the service serves a certificate that this server no longer has
    ARRIVING = "arriving"  # the current certificate is so new that the host may still be deploying it
    UNSEEN = "unseen"  # the deployment should be verified, but can't be, or has not been for long
    GONE = "gone"  # this server has no such certificate
    INSTALLED = "installed"  # the current certificate, or a removed site's, is installed, and no service serves it
    CURRENT = "current"  # the service serves the current certificate

    @property
    def is_outdated(self) -> bool:
        """Whether an old certificate is in use."""
        return self in _OUTDATED_STATUSES

    @property
    def needs_attention(self) -> bool:
        """Whether an operator should investigate."""
        return self in _PROBLEM_STATUSES

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the host may still depend on an earlier version."""
        return self.needs_attention or self in {HostDeploymentStatus.ARRIVING, HostDeploymentStatus.UNSEEN}


_OUTDATED_STATUSES = {HostDeploymentStatus.REFUSED, HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_INSTALLED}
_PROBLEM_STATUSES = {*_OUTDATED_STATUSES, HostDeploymentStatus.NOT_SERVED}
