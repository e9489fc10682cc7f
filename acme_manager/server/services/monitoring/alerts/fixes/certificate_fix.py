"""Chooses what fixes the condition of a certificate or of a failed request."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from msgspec.structs import replace

from acme_manager.domain.alerts.explanation import ISSUER_ALERT_PREFIX, is_caused_by_issuer
from acme_manager.domain.alerts.problem import Blockage, Fix, FixStep, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.custody import CertificateAction, Renewer
from acme_manager.domain.health.condition import (
    REQUESTED_RENEWAL_REASON_PREFIX,
    BlockingSetting,
    CertificateCondition,
    ConditionCode,
    ConditionRemedy,
)
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.monitoring.alerts.fixes.credentials_fix import (
    build_missing_credentials_fix,
    find_credentials_fix,
    list_required_credentials,
)
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.health.blockages import BlockageIndex
from acme_manager.server.services.monitoring.alerts.health.renewal_blockers import has_healthy_fallback_ca
from acme_manager.server.services.monitoring.alerts.node_state import ProblemSources
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext

_RETRYABLE_REMEDIES = frozenset({ConditionRemedy.RENEW, ConditionRemedy.DNS, ConditionRemedy.CHANGE})
_NOT_RETRYABLE_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.REMOVED, ConditionCode.UNRENEWABLE})
_CODES_WITH_RENEWAL_ERROR = frozenset({ConditionCode.FAILING, ConditionCode.EXPIRED, *URGENT_REPLACEMENT_CODES})
_IMPORT_CODES = frozenset(
    {ConditionCode.MANUAL_RENEWAL, ConditionCode.EXPIRED, ConditionCode.REVOKED, ConditionCode.UNTRUSTED}
)
# These conditions outrank UNRENEWABLE, and so don't say whether the settings allow a renewal.
_REPLACEMENT_CODES = frozenset({ConditionCode.REVOKED, ConditionCode.KEY_DISCLOSED, ConditionCode.UNTRUSTED})
_URGENT_STEPS = (FixStep.REPLACE_KEY, FixStep.IMPORT)  # useful even while no order can work
_FIX_BY_REMEDY = {
    ConditionRemedy.DNS: Fix("dns", "View DNS providers", read_only_page="dns"),
    ConditionRemedy.ISSUER: Fix("issuers", "View issuers", read_only_page="issuers"),
    ConditionRemedy.OPERATION: Fix("operations", "View bulk operations"),
}


class CertificateFixes:
    """Chooses the steps behind the buttons of all pages, and behind the actions of the API."""

    def __init__(self, sources: ProblemSources) -> None:
        self._context = sources.context
        self._attempts = sources.attempts
        self._cluster_state = sources.deps.state
        self._findings = self._context.issuer_findings.all()
        self._unavailable_issuers = {name for name, finding in self._findings.items() if not finding.ok}

    def choose(self, case: CertificateCase) -> Fix:
        """Return the steps that can end a problem, and the page of the related setting."""
        steps = tuple(_iter_steps(case, is_repeatable=not explain_why_not_repeatable(case, self._attempts)))
        if is_dismissible(case, self._attempts):
            steps += (FixStep.DISMISS,)
        if _needs_another_issuer(case.condition, case.issuer, self._unavailable_issuers):
            return prepend_steps(Fix(steps=steps), FixStep.CHANGE_ISSUER)
        cause_fix = self._find_settings_fix(case)
        if cause_fix is None and not self.is_cause_fixed(case):
            cause_fix = find_credentials_fix(self._context, case.about, case.condition)
        if cause_fix is not None:
            return prepend_steps(replace(cause_fix, steps=steps), FixStep.FIX_CAUSE)
        return replace(_FIX_BY_REMEDY.get(case.condition.remedy, Fix()), steps=steps)

    def is_cause_fixed(self, case: CertificateCase) -> bool:
        """Return True if the issuer or the DNS credentials behind a repeatable order were fixed after its failure."""
        condition = case.condition
        if explain_why_not_repeatable(case, self._attempts):
            return False
        failed_at = None
        if condition.code in _CODES_WITH_RENEWAL_ERROR:
            failed_at = self._cluster_state.get_renewal_state(case.about).noted_at
        elif condition.code is not ConditionCode.REQUEST_FAILED:
            return False
        if is_caused_by_issuer(condition):
            finding = self._findings.get(case.issuer)
            return failed_at is not None and finding is not None and finding.ok and finding.since > failed_at
        context = self._context
        if condition.runbook_key != "credentials":
            return False
        statuses = [context.dns_status.get_status(name) for name in list_required_credentials(context, case.about)]
        # A renewal records a rejection, and only a change of the credentials removes their status.
        was_recorded = failed_at is not None
        return bool(statuses) and all(was_recorded if status is None else status.ok for status in statuses)

    def _find_settings_fix(self, case: CertificateCase) -> Fix | None:
        if case.condition.code not in _REPLACEMENT_CODES and case.condition.runbook_key != "unrenewable credentials":
            return None
        blocker = self._context.renewability.evaluate(case.about).blocker
        if blocker is None:
            return None
        if blocker.setting is BlockingSetting.DNS_CREDENTIALS:
            return replace(build_missing_credentials_fix(self._context, case.about), blocker=Subject())
        return replace(_FIX_BY_REMEDY[ConditionRemedy.ISSUER], blocker=Subject())


class BlockerFixes:
    """Finds the problems that stop a renewal now, although they have not caused the certificate's condition."""

    def __init__(self, problems: Mapping[str, Problem], context: SystemAlertContext) -> None:
        def stops_orders(blockage: Blockage) -> bool:
            can_fail_over = blockage.issuer in context.settings.issuers and blockage.profile is None
            if can_fail_over and has_healthy_fallback_ca(context, blockage.issuer):
                return False
            return blockage.is_forecast and blockage.works_until <= context.clock.now().timestamp()

        self._problems = problems
        self._blockages = BlockageIndex.collect(problems.values(), context, stops_orders)

    def prepend_to(self, fix: Fix, case: CertificateCase) -> Fix:
        """Put the blocker's fix before a renewal that would fail."""
        if FixStep.RENEW in fix.steps or FixStep.REPEAT in fix.steps:
            for key, _ in self._blockages.iter_matches(case.about, case.issuer):
                return prepend_blocker(fix, self._problems[key], case.issuer)
        return fix


def prepend_steps(fix: Fix, *steps: FixStep) -> Fix:
    """Return a fix in which only a key replacement or an import precedes the given steps."""
    urgent = (step for step in _URGENT_STEPS if step in fix.steps)
    return replace(fix, steps=tuple(dict.fromkeys((*urgent, *steps, *fix.steps))))


def prepend_blocker(fix: Fix, blocker: Problem, issuer: str) -> Fix:
    """Return a fix that starts with the fix of the problem that stops a certificate's orders at an issuer."""
    fix = prepend_steps(replace(blocker.fix, steps=fix.steps, blocker=blocker.subject), FixStep.FIX_CAUSE)
    return prepend_steps(fix, FixStep.CHANGE_ISSUER) if blocker.key == ISSUER_ALERT_PREFIX + issuer else fix


def is_dismissible(case: CertificateCase, attempts: IssuanceAttemptLog) -> bool:
    """Return True for a failed edit, and for a request or removal that has left no certificate."""
    if not case.has_certificate:
        return True
    return case.condition.code is ConditionCode.REQUEST_FAILED and attempts.has_failed_request(case.id)


def explain_why_not_repeatable(case: CertificateCase, attempts: IssuanceAttemptLog) -> str:
    """Return why the server can't repeat the action that has failed; empty if it can."""
    if case.condition.code is not ConditionCode.REQUEST_FAILED:
        return "" if case.condition.next_try else "no failed renewal is waiting for a retry: follow the alert's advice"
    if not case.has_certificate and case.about.key_token:
        return "only the host that holds the key can repeat this request: run 'sudo acme-manager-client sync' there"
    attempt = next(iter(attempts.latest_attempts(case.id)), {})
    if case.has_certificate and not str(attempt.get("reason", "")).startswith(REQUESTED_RENEWAL_REASON_PREFIX):
        return "a failed change can't be retried: edit the certificate again, or repeat the command that has failed"
    return ""


def _needs_another_issuer(condition: CertificateCondition, issuer: str, unavailable_issuers: Collection[str]) -> bool:
    """Return True if a renewal can't work, because the certificate's issuer is down, unsuitable or missing."""
    needs_order = is_caused_by_issuer(condition) or condition.remedy is ConditionRemedy.RENEW
    is_unsuitable = condition.code is ConditionCode.UNRENEWABLE and condition.remedy is ConditionRemedy.ISSUER
    return condition.code is ConditionCode.NO_ISSUER or is_unsuitable or (needs_order and issuer in unavailable_issuers)


def _needs_new_csr(case: CertificateCase) -> bool:
    """Return True if a renewal would send the CSR of a compromised key again."""
    is_compromised = case.condition.code is ConditionCode.KEY_DISCLOSED or bool(case.about.revoked_at)
    return is_compromised and not case.about.has_managed_key


def _iter_steps(case: CertificateCase, *, is_repeatable: bool) -> Iterator[FixStep]:
    if case.has_certificate:
        yield from _iter_certificate_steps(case, is_repeatable=is_repeatable)
    else:
        yield FixStep.EDIT_REQUEST if case.condition.code is ConditionCode.REQUEST_FAILED else FixStep.REQUEST_AGAIN
    if is_repeatable and not _needs_new_csr(case):
        yield FixStep.RETRY_ALL


def _iter_certificate_steps(case: CertificateCase, *, is_repeatable: bool) -> Iterator[FixStep]:
    condition = case.condition
    has_failed_request = condition.code is ConditionCode.REQUEST_FAILED
    if condition.code is ConditionCode.KEY_DISCLOSED and not condition.error:
        yield FixStep.REPLACE_KEY
    if case.about.renewer is Renewer.PERSON and condition.code in _IMPORT_CODES:
        yield FixStep.IMPORT
    if has_failed_request and is_repeatable:
        yield FixStep.REPEAT
    if has_failed_request or condition.remedy is ConditionRemedy.CHANGE:
        yield FixStep.EDIT
    if (
        case.about.permits(CertificateAction.RENEW)
        and condition.remedy in _RETRYABLE_REMEDIES
        and condition.code not in _NOT_RETRYABLE_CODES
        and not condition.under_way
        and not _needs_new_csr(case)
    ):
        yield FixStep.RENEW
