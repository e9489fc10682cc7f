"""The one status that people see for a certificate, an endpoint or a host, in every interface."""

from __future__ import annotations

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.deployments.assumed import CopyState, DownloadStatus
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.health.condition import (
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
)
from acme_manager.domain.health.condition_traits import get_condition_label
from acme_manager.domain.health.health import Health, HealthLevel, HealthReason
from acme_manager.domain.health.places import CertificatePlaces
from acme_manager.domain.health.reasons import REASON_LABELS, ReasonCode
from acme_manager.domain.health.status_labels import DEPLOYING_LABEL, ISSUED_TO_CLIENT_LABEL, NOT_VERIFIED_LABEL
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus


class Status(msgspec.Struct, frozen=True, gc=False):
    """A badge, and its `reason` in a few words. `message` gives the same reason as a sentence."""

    severity: Severity
    label: str
    reason: str = ""
    message: str = ""

    @property
    def text(self) -> str:
        """The label and the reason in one line."""
        return f"{self.label}: {self.reason}" if self.reason else self.label


def describe_health(health: Health) -> Status:
    """Return the status for a health result. A critical risk has its own label, so that each label has one color."""
    level = health.level
    if not health.reasons:
        return Status(level.severity, level.label)
    reason = select_main_reason(health)
    reason_label = reason.label or REASON_LABELS.get(reason.code, reason.code)
    if level is HealthLevel.AT_RISK and (reason.is_critical or health.severity is Severity.BAD):
        return Status(Severity.BAD, "Critical risk", reason_label, reason.message)
    return Status(level.severity, level.label, reason_label, reason.message)


def describe_certificate(health: Health, condition: CertificateCondition, unverified_label: str) -> Status:
    """Return a certificate's status. Without a risk, the reason is any work in progress, failed request or pause."""
    if health.reasons:
        return describe_health(health)
    label = unverified_label if health.level is HealthLevel.NOT_VERIFIED else health.level.label
    is_routine = condition.severity in {Severity.GOOD, Severity.QUIET} and condition.code is not ConditionCode.PAUSED
    if is_routine or condition.code is ConditionCode.ARRIVING:
        return Status(health.level.severity, label)
    return Status(health.level.severity, label, get_condition_label(condition.code), condition.sentence)


def choose_unverified_label(inputs: ConditionInputs, places: CertificatePlaces, condition: CertificateCondition) -> str:
    """Return what is known about a certificate that has no problem, but is not verified everywhere."""
    if places.hosts.keys() == {HostDeploymentStatus.INSTALLED}:
        return "Installed"
    if condition.code is ConditionCode.ARRIVING:
        return DEPLOYING_LABEL
    if places.endpoint_evidence is EndpointEvidence.INSUFFICIENT:
        is_deployed_automatically = places.hosts or inputs.has_acme_client
        return DEPLOYING_LABEL if is_deployed_automatically else NOT_VERIFIED_LABEL
    if places.endpoint_evidence is EndpointEvidence.NAMES_MISSING:
        return "Partly monitored"
    if places.is_observed:
        return NOT_VERIFIED_LABEL
    if inputs.has_acme_client:
        return ISSUED_TO_CLIENT_LABEL
    if places.downloads:
        return CopyState.CURRENT.value
    may_have_been_deployed = inputs.was_renewed or inputs.is_renewed_manually or inputs.holder_missing_from is not None
    return "No known deployment" if may_have_been_deployed else "Not deployed yet"


def describe_download(download: DownloadStatus) -> Status:
    """Return the status of a downloaded file, which is never better than unverified, and never an outage."""
    is_usable = download.state in {CopyState.CURRENT, CopyState.EARLIER}
    return Status(Severity.QUIET if is_usable else Severity.WARN, download.state.value)


def describe_client_copy(condition: CertificateCondition) -> Status:
    """Return the status of an ACME client's copy, from the own condition of its certificate."""
    if condition.severity.needs_attention:
        return Status(condition.severity, get_condition_label(condition.code))
    return Status(Severity.QUIET, ISSUED_TO_CLIENT_LABEL)


def select_main_reason(health: Health) -> HealthReason:
    """Return the reason for the earliest outage. Before an outage, an exposed key and critical reasons come first."""
    if health.level is HealthLevel.OUTAGE:
        return health.reasons[0]
    reasons = health.reasons
    if health.severity is Severity.WARN and any(reason.code == ReasonCode.COPY_OUTDATED for reason in reasons):
        # A copy expires before the outage of a later version, although the copy's reason has no time.
        reasons = tuple(reason for reason in reasons if reason.code != ReasonCode.RENEWAL_BLOCKED)
    return max(reasons, key=lambda reason: (reason.code == ConditionCode.KEY_DISCLOSED, reason.is_critical))
