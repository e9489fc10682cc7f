"""The one status that people see for a certificate, an endpoint or a host, in every interface."""

from __future__ import annotations

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode
from acme_manager.domain.health.health import Health, HealthLevel, HealthReason
from acme_manager.domain.health.reasons import REASON_LABELS
from acme_manager.domain.health.status_labels import get_condition_label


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


def describe_certificate(health: Health, condition: CertificateCondition) -> Status:
    """Return a certificate's status. Without a risk, the reason is any work in progress, failed request or pause."""
    is_routine = condition.severity in {Severity.GOOD, Severity.QUIET} and condition.code is not ConditionCode.PAUSED
    if health.reasons or is_routine:
        return describe_health(health)
    return Status(health.level.severity, health.level.label, get_condition_label(condition.code), condition.sentence)


def select_main_reason(health: Health) -> HealthReason:
    """Return the reason for the earliest outage. Before an outage, an exposed key and critical reasons come first."""
    if health.level is HealthLevel.OUTAGE:
        return health.reasons[0]
    return max(health.reasons, key=lambda reason: (reason.code == ConditionCode.KEY_DISCLOSED, reason.is_critical))
