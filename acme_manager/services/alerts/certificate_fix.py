"""Chooses what fixes the condition of a certificate or of a failed request."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from acme_manager.domain.alerts.explanation import is_caused_by_issuer
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, ConditionRemedy
from acme_manager.domain.problems.problem import Fix, FixStep
from acme_manager.services.alerts.grouping import CertificateProblem
from acme_manager.services.alerts.system import SystemAlertContext

_RETRYABLE_REMEDIES = frozenset({ConditionRemedy.RENEW, ConditionRemedy.DNS, ConditionRemedy.CHANGE})
_NOT_RETRYABLE_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.REMOVED, ConditionCode.UNRENEWABLE})
_FIX_BY_REMEDY = {
    ConditionRemedy.DNS: Fix("dns", "View DNS providers", read_only_page="dns"),
    ConditionRemedy.ISSUER: Fix("issuers", "View issuers", read_only_page="issuers"),
    ConditionRemedy.OPERATION: Fix("operations", "View bulk operations"),
}


def list_unavailable_issuers(context: SystemAlertContext) -> Collection[str]:
    """Return the issuers whose health check fails."""
    return {name for name, finding in context.issuer_findings.all().items() if not finding.ok}


def choose_certificate_fix(case: CertificateProblem, unavailable_issuers: Collection[str]) -> Fix:
    """Return the steps that can end a problem, and the page of the related setting."""
    steps = tuple(_iter_steps(case))
    if needs_another_issuer(case.condition, case.issuer, unavailable_issuers):
        return Fix(steps=(FixStep.CHANGE_ISSUER, *steps))
    return replace(_FIX_BY_REMEDY.get(case.condition.remedy, Fix()), steps=steps)


def needs_another_issuer(condition: CertificateCondition, issuer: str, unavailable_issuers: Collection[str]) -> bool:
    """Return True if a renewal can't work, because the certificate's issuer is down, unsuitable or missing."""
    needs_order = is_caused_by_issuer(condition) or condition.remedy is ConditionRemedy.RENEW
    is_unsuitable = condition.code is ConditionCode.UNRENEWABLE and condition.remedy is ConditionRemedy.ISSUER
    return condition.code is ConditionCode.NO_ISSUER or is_unsuitable or (needs_order and issuer in unavailable_issuers)


def _iter_steps(case: CertificateProblem) -> Iterator[FixStep]:
    condition = case.condition
    has_failed_request = condition.code is ConditionCode.REQUEST_FAILED
    if not case.has_certificate:
        yield FixStep.EDIT_REQUEST if has_failed_request else FixStep.REQUEST_AGAIN
        yield FixStep.DISMISS
        return
    if has_failed_request:
        yield FixStep.REPEAT
    if has_failed_request or condition.remedy is ConditionRemedy.CHANGE:
        yield FixStep.EDIT
    if (
        condition.remedy in _RETRYABLE_REMEDIES
        and condition.code not in _NOT_RETRYABLE_CODES
        and not condition.under_way
    ):
        yield FixStep.RENEW
