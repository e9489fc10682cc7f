"""The status of a certificate itself, and the status of its deployment.

A condition (condition.py) is only the most urgent problem of the two. Filters, CSV and JSON have both.
People see one status instead: see status.py.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import (
    HOST_CONDITION_CODES,
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
)
from acme_manager.domain.health.condition_rules import evaluate_condition
from acme_manager.domain.health.condition_traits import get_condition_label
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
from acme_manager.domain.hosts.host_report import HostDeploymentStatus

_VALID_CODES = frozenset({ConditionCode.ARRIVING, ConditionCode.ISSUED, ConditionCode.UNSEEN, ConditionCode.FINE})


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


def evaluate_certificate_status(
    condition: CertificateCondition, inputs: ConditionInputs, now: datetime, revocation_gap: str = ""
) -> CertificateStatus:
    """Return a certificate's own status. `condition` is the result of `evaluate_condition` for these inputs.

    `revocation_gap` says why a revocation by the CA would go unnoticed.
    """
    if condition.code in HOST_CONDITION_CODES:  # which can hide a less urgent problem of the certificate
        condition = evaluate_condition(replace(inputs, hosts={}, predecessor_end=None, never_delivered=()), now)
    if condition.code in _VALID_CODES and revocation_gap:
        return CertificateStatus(Severity.QUIET, REVOCATION_UNKNOWN_LABEL, revocation_gap)
    if condition.code in _VALID_CODES:
        return CertificateStatus(Severity.GOOD, "Valid")
    return CertificateStatus(condition.severity, get_condition_label(condition.code), condition.sentence)


def summarize_deployment(inputs: ConditionInputs, now: datetime) -> DeploymentSummary:
    """Return the deployment status of a certificate, whatever its own status is."""
    current_hosts = inputs.hosts.get(HostDeploymentStatus.CURRENT, ())
    verified_hosts = len(current_hosts)
    if inputs.hosts_without_chain:
        verified_hosts -= len(set(inputs.hosts_without_chain).intersection(current_hosts))
    total_hosts = sum(map(len, inputs.hosts.values()))
    return DeploymentSummary(evaluate_deployment_state(inputs, now), verified_hosts, total_hosts)


def evaluate_deployment_state(inputs: ConditionInputs, now: datetime) -> DeploymentState:
    """Return the worst deployment status among a certificate's online hosts."""
    if not inputs.hosts:
        return DeploymentState.NOT_REPORTED
    if inputs.validity is not None and inputs.validity.end <= now:
        return DeploymentState.EXPIRED
    if inputs.hosts_with_revoked:
        return DeploymentState.REVOKED
    overdue = [status for status in inputs.hosts if inputs.is_deployment_overdue(status, now)]
    outdated_count = sum(len(inputs.hosts[status]) for status in overdue if status.is_outdated)
    if outdated_count > len(inputs.never_delivered):
        has_expired = not inputs.hosts_with_untrusted and inputs.compute_outdated_host_severity(now) is Severity.BAD
        return DeploymentState.EXPIRED if has_expired else DeploymentState.OUTDATED
    if overdue or inputs.hosts_without_chain:
        return DeploymentState.NOT_DEPLOYED
    if HostDeploymentStatus.ARRIVING in inputs.hosts or HostDeploymentStatus.NOT_INSTALLED in inputs.hosts:
        return DeploymentState.DEPLOYING
    return DeploymentState.DEPLOYED if inputs.is_deployment_verified else DeploymentState.UNVERIFIED
