"""The status of a certificate itself, and the status of its deployment.

Filters, CSV and JSON have both. People see one status instead: see status.py.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from datetime import datetime

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import (
    CertificateCondition,
    ConditionCode,
)
from acme_manager.domain.health.condition_traits import get_condition_label
from acme_manager.domain.health.faults import JudgedPlaces
from acme_manager.domain.health.places import FaultCode
from acme_manager.domain.health.status_labels import (
    DEPLOYED_LABEL,
    DEPLOYING_LABEL,
    EXPIRED_ON_HOST_LABEL,
    NOT_DEPLOYED_LABEL,
    NOT_VERIFIED_LABEL,
    OUTDATED_ON_HOST_LABEL,
    REVOCATION_UNKNOWN_LABEL,
    REVOKED_ON_HOST_LABEL,
)
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus


class CertificateStatus(msgspec.Struct, frozen=True, gc=False):
    """The status of a certificate, whatever its hosts serve."""

    severity: Severity
    label: str
    explanation: str = ""


class DeploymentState(enum.StrEnum):
    """The worst deployment status among a certificate's online hosts, worst first."""

    EXPIRED = "expired"
    REVOKED = "revoked"
    OUTDATED = "outdated"
    NOT_DEPLOYED = "not_deployed"
    DEPLOYING = "deploying"
    UNVERIFIED = "unverified"
    DEPLOYED = "deployed"
    NOT_REPORTED = "none"


DEPLOYMENT_BADGES: Mapping[DeploymentState, tuple[Severity, str]] = {
    DeploymentState.EXPIRED: (Severity.BAD, EXPIRED_ON_HOST_LABEL),
    DeploymentState.REVOKED: (Severity.BAD, REVOKED_ON_HOST_LABEL),
    DeploymentState.OUTDATED: (Severity.WARN, OUTDATED_ON_HOST_LABEL),
    DeploymentState.NOT_DEPLOYED: (Severity.WARN, NOT_DEPLOYED_LABEL),
    DeploymentState.DEPLOYING: (Severity.BUSY, DEPLOYING_LABEL),
    DeploymentState.UNVERIFIED: (Severity.QUIET, NOT_VERIFIED_LABEL),
    DeploymentState.DEPLOYED: (Severity.GOOD, DEPLOYED_LABEL),
    DeploymentState.NOT_REPORTED: (Severity.QUIET, "Not reported"),
}


class DeploymentSummary(msgspec.Struct, frozen=True, gc=False):
    """The deployment of a certificate. `verified_hosts` of its `total_hosts` online hosts serve the current version."""

    state: DeploymentState
    verified_hosts: int
    total_hosts: int

    @property
    def severity(self) -> Severity:
        """The severity of the state."""
        return DEPLOYMENT_BADGES[self.state][0]

    @property
    def label(self) -> str:
        """The label of the state."""
        return DEPLOYMENT_BADGES[self.state][1]


def describe_own_condition(condition: CertificateCondition, revocation_gap: str = "") -> CertificateStatus:
    """Return a certificate's own status. `revocation_gap` says why a revocation by the CA would go unnoticed."""
    if condition.code is not ConditionCode.FINE:
        return CertificateStatus(condition.severity, get_condition_label(condition.code), condition.sentence)
    if revocation_gap:
        return CertificateStatus(Severity.QUIET, REVOCATION_UNKNOWN_LABEL, revocation_gap)
    return CertificateStatus(Severity.GOOD, "Valid")


def summarize_deployment(judged: JudgedPlaces, now: datetime) -> DeploymentSummary:
    """Return the deployment status of a certificate, whatever its own status is."""
    places = judged.places
    current_hosts = places.hosts.get(HostDeploymentStatus.CURRENT, ())
    verified_hosts = len(current_hosts)
    if FaultCode.MISSING_CHAIN in judged.faults:
        verified_hosts -= len(set(places.hosts_by_fault[FaultCode.MISSING_CHAIN]).intersection(current_hosts))
    return DeploymentSummary(evaluate_deployment_state(judged, now), verified_hosts, places.host_count)


def evaluate_deployment_state(judged: JudgedPlaces, now: datetime) -> DeploymentState:
    """Return the worst deployment status among a certificate's online hosts."""
    hosts = judged.places.hosts
    faults = judged.faults
    validity = judged.rollout.validity
    if not hosts:
        return DeploymentState.NOT_REPORTED
    if validity is not None and validity.end <= now:
        return DeploymentState.EXPIRED
    if FaultCode.REVOKED in faults:
        return DeploymentState.REVOKED
    if FaultCode.OUTDATED in faults:
        has_expired = FaultCode.UNTRUSTED not in faults and faults[FaultCode.OUTDATED].severity is Severity.BAD
        return DeploymentState.EXPIRED if has_expired else DeploymentState.OUTDATED
    if judged.overdue_statuses or FaultCode.MISSING_CHAIN in faults:
        return DeploymentState.NOT_DEPLOYED
    if HostDeploymentStatus.ARRIVING in hosts or HostDeploymentStatus.NOT_INSTALLED in hosts:
        return DeploymentState.DEPLOYING
    return DeploymentState.DEPLOYED if judged.places.is_verified else DeploymentState.UNVERIFIED
