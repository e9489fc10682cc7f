"""Separates what a person reads first about an alert, the plain cause, from the raw error and the advice."""

from __future__ import annotations

import msgspec

from acme_manager.domain.alerts.advice import Steps, format_advice
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.health.condition import CertificateCondition
from acme_manager.domain.text.sentences import split_off_error

ISSUER_ALERT_PREFIX = "issuer "  # followed by the name of an issuer whose health check fails
ISSUER_ALERT_CAUSES = frozenset({"ca_unavailable", "private_ca", "account"})  # covered by the issuer's alert


class AlertExplanation(msgspec.Struct, frozen=True):
    """The texts of an alert. `error` is empty if `cause` says everything."""

    cause: str
    error: str
    advice: str
    steps: Steps


def get_failing_issuer(problem: Problem) -> str:
    """Return the issuer that a problem reports as unavailable; empty for other problems."""
    return next((blockage.issuer for blockage in problem.blocks if blockage.explains.causes == ISSUER_ALERT_CAUSES), "")


def is_caused_by_issuer(condition: CertificateCondition) -> bool:
    """Return True if the last order has failed because the issuer can't issue any certificate."""
    return condition.cause in ISSUER_ALERT_CAUSES


def explain_alert(alert: Alert) -> AlertExplanation:
    """Split the text of an alert."""
    advice = alert.fixes or format_advice(alert.steps)
    cause, error = split_off_error(alert.reason or alert.detail.removesuffix(advice).rstrip())
    return AlertExplanation(cause, error, advice, alert.steps)
