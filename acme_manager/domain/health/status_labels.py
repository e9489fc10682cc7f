"""The labels that people see for the states of certificates and their deployments."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.hosts.host_report import HostDeploymentStatus

DEPLOYED_LABEL = "Deployed"
DEPLOYING_LABEL = "Deploying"
NOT_DEPLOYED_LABEL = "Not deployed"
ISSUED_TO_CLIENT_LABEL = "Issued to client"
NOT_VERIFIED_LABEL = "Not verified"
OUTDATED_ON_HOST_LABEL = "Outdated on host"
EXPIRED_ON_HOST_LABEL = "Expired on host"
REVOKED_ON_HOST_LABEL = "Revoked on host"
UNTRUSTED_ON_HOST_LABEL = "Untrusted on host"
KEY_EXPOSED_ON_HOST_LABEL = "Key exposed on host"

CONDITION_BADGES: Mapping[ConditionCode, tuple[Severity, str]] = {
    ConditionCode.EXPIRED: (Severity.BAD, "Expired"),
    ConditionCode.REVOKED: (Severity.BAD, "Revoked"),
    ConditionCode.UNTRUSTED: (Severity.BAD, "Untrusted"),
    ConditionCode.FAILING: (Severity.BAD, "Renewal failed"),
    ConditionCode.LATE: (Severity.BAD, "Renewal overdue"),
    ConditionCode.KEY_DISCLOSED: (Severity.BAD, "Key exposed"),
    ConditionCode.MANUAL_RENEWAL: (Severity.WARN, "Manual renewal due"),
    ConditionCode.NO_ISSUER: (Severity.WARN, "Issuer missing"),
    ConditionCode.UNRENEWABLE: (Severity.WARN, "Not renewable"),
    ConditionCode.NOT_SERVED: (Severity.WARN, NOT_DEPLOYED_LABEL),
    ConditionCode.OLD_SERVED: (Severity.WARN, OUTDATED_ON_HOST_LABEL),
    ConditionCode.NOT_INSTALLED: (Severity.WARN, OUTDATED_ON_HOST_LABEL),
    ConditionCode.REQUEST_FAILED: (Severity.WARN, "Request failed"),
    ConditionCode.REMOVED: (Severity.WARN, "Removed from storage"),
    ConditionCode.HELD: (Severity.WARN, "Renewal on hold"),
    ConditionCode.PAUSED: (Severity.QUIET, "Renewal paused"),
    ConditionCode.UNKNOWN: (Severity.WARN, "Unknown expiry"),
    ConditionCode.WAITING: (Severity.BUSY, "Renewal waiting"),
    ConditionCode.DUE: (Severity.BUSY, "Renewal due"),
    ConditionCode.RENEWING: (Severity.BUSY, "In progress"),
    ConditionCode.ARRIVING: (Severity.BUSY, DEPLOYING_LABEL),
    ConditionCode.ISSUED: (Severity.QUIET, "Issued"),
    ConditionCode.UNSEEN: (Severity.QUIET, NOT_VERIFIED_LABEL),
    ConditionCode.FINE: (Severity.GOOD, DEPLOYED_LABEL),
}
"""The label of each condition, and its severity in summaries of many certificates."""
HOST_USE_LABELS: Mapping[HostDeploymentStatus, str] = {
    **dict.fromkeys(
        (HostDeploymentStatus.REFUSED, HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_INSTALLED),
        OUTDATED_ON_HOST_LABEL,
    ),
    HostDeploymentStatus.NOT_SERVED: NOT_DEPLOYED_LABEL,
    HostDeploymentStatus.DELETED: "Deleted, still in use",
    **dict.fromkeys((HostDeploymentStatus.UNSEEN, HostDeploymentStatus.INSTALLED), NOT_VERIFIED_LABEL),
    HostDeploymentStatus.ARRIVING: DEPLOYING_LABEL,
    HostDeploymentStatus.GONE: "Deleted",
    HostDeploymentStatus.CURRENT: DEPLOYED_LABEL,
}
"""The label of a certificate's state on one host. It matches the certificate's label if all hosts agree."""


def get_condition_label(code: ConditionCode) -> str:
    """Return the label of a condition, one or two words."""
    return CONDITION_BADGES[code][1]
