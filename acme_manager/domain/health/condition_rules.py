"""The rules that determine a certificate's condition (condition.py), most urgent first.

No rule has a fixed number of days: what is early or late depends on the renewal window, so that the rules work for
lifetimes of 6 days and of 398.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime

from msgspec.structs import replace

from acme_manager.common.errors import LEADER_LOG_HINT
from acme_manager.domain.alerts.advice import AdviceStep, Steps, build_text_steps
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles, load_runbook_entries
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.deployments.assumed import ClientActivity
from acme_manager.domain.health.condition import (
    FAILED_REQUEST_RETENTION,
    REQUEST_REASON,
    BlockingSetting,
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
    ConditionRemedy,
    IssuanceAttempt,
)
from acme_manager.domain.health.unused import UNUSED_KEYS, rate_as_unused
from acme_manager.domain.orders.validation_advice import LOST_NAME_FAULTS, ValidationDiagnosis, describe_other_names
from acme_manager.domain.renewal.omitted_names import RETURN_REASON
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import append_error
from acme_manager.domain.times import format_utc_time

URGENT_REPLACEMENT_CODES = frozenset({ConditionCode.REVOKED, ConditionCode.KEY_DISCLOSED})
"""The problems that a failing renewal must not hide."""
_MINOR_CODES = frozenset(
    {ConditionCode.REQUEST_FAILED, ConditionCode.HELD, ConditionCode.DUE, ConditionCode.UNKNOWN, ConditionCode.FINE}
)


def list_conditions(inputs: ConditionInputs, now: datetime) -> list[CertificateCondition]:
    """Return all conditions that apply, apart from the expiry, the most urgent first. The list is never empty."""
    results = (rule(inputs, now) for rule in _RULES)
    conditions = [condition for condition in results if condition is not None]
    if inputs.is_unused and not any(map(_is_unsafe, conditions)):
        return [rate_as_unused(condition, inputs) for condition in conditions]
    return conditions


def is_minor(condition: CertificateCondition) -> bool:
    """Return True for a condition that is less urgent than a failed deployment."""
    if condition.code is ConditionCode.PAUSED:
        return not condition.severity.needs_attention
    return condition.code in _MINOR_CODES


def _is_unsafe(condition: CertificateCondition) -> bool:
    """Return True for a revoked, untrusted or exposed certificate, which is urgent wherever it may still be used."""
    return condition.is_outage or condition.needs_replacement or condition.code in URGENT_REPLACEMENT_CODES


def select_condition(
    conditions: Sequence[CertificateCondition], inputs: ConditionInputs, now: datetime
) -> CertificateCondition:
    """Return the condition that represents a certificate, given the result of `list_conditions`."""
    result = conditions[0]
    worse = next((condition for condition in conditions if condition.code in URGENT_REPLACEMENT_CODES), None)
    if worse is not None and result.code is ConditionCode.FAILING:
        result = _combine_with_failure(worse, result)
    if inputs.validity is not None and inputs.validity.end <= now:
        result = _build_expired_condition(result, inputs)
    until = min((at for at in inputs.iter_transition_times() if at is not None and at > now), default=None)
    return replace(result, until=until, under_way=inputs.has_attempt_in_progress(now))


def evaluate_failed_request(
    attempt: IssuanceAttempt,
    now: datetime,
    defining_files: DefiningFiles = NO_FILES,
    diagnosis: ValidationDiagnosis | None = None,
) -> CertificateCondition | None:
    """Return the condition after a failed request, with or without a certificate; None if the failure is too old.

    A manual removal from storage counts too, because the certificate may have to be requested again.
    """
    failed_at = attempt.failed_at
    if failed_at is None or not failed_at <= now < failed_at + FAILED_REQUEST_RETENTION:
        return None
    if attempt.outcome == "removed":
        return CertificateCondition(
            code=ConditionCode.REMOVED,
            severity=Severity.WARN,
            sentence="The certificate is missing from storage, but was not deleted through this server.",
            remedy=ConditionRemedy.CHANGE,
            steps=load_runbook_entries()["removed from storage"].steps,
            runbook_key="removed from storage",
        )
    runbook_key = _choose_runbook_key(attempt.runbook_key, attempt.cause)
    if diagnosis is not None:
        runbook_key = diagnosis.runbook_key or runbook_key
    if attempt.outcome == "failed":
        sentence = f"The last request failed: {LEADER_LOG_HINT}"
        if attempt.error:
            sentence = _describe_failure("The last request failed.", runbook_key, attempt.issuer, attempt.error)
        steps = _get_failed_request_steps(runbook_key, defining_files, diagnosis)
    else:
        sentence = "The last request failed: it was interrupted because a node stopped"
        steps = build_text_steps("Request the certificate again.")
    return CertificateCondition(
        code=ConditionCode.REQUEST_FAILED,
        severity=Severity.WARN,
        sentence=sentence,
        remedy=ConditionRemedy.DNS
        if _get_remedy_for_cause(attempt.cause) is ConditionRemedy.DNS
        else ConditionRemedy.CHANGE,
        steps=steps,
        runbook_key=runbook_key,
        cause=attempt.cause,
        error=attempt.error,
        diagnosis=diagnosis,
    )


def _describe_failure(summary: str, runbook_key: str, issuer: str, error: str) -> str:
    """Return what has failed, then the cause in the runbook's words, and the raw error last."""
    entry = load_runbook_entries().get(runbook_key)
    if entry is not None:
        cause = entry.format_title(issuer) if issuer else entry.heading or entry.title
        summary = f"{summary} {cause}."
    return append_error(summary, error)


def _choose_runbook_key(specific_key: str, cause: str) -> str:
    """Return the key of the entry with the advice for a failure. A later release may have recorded unknown keys."""
    return next((key for key in (specific_key, cause) if key in load_runbook_entries()), "")


def _get_failed_request_steps(
    runbook_key: str, defining_files: DefiningFiles, diagnosis: ValidationDiagnosis | None
) -> Steps:
    """Return the advice for a failed request, which is not retried automatically."""
    entry = load_runbook_entries().get(runbook_key)
    if entry is None:
        return build_text_steps("Try again.")
    steps = entry.with_files(defining_files).steps if diagnosis is None else diagnosis.steps
    removes_name = diagnosis is not None and runbook_key in LOST_NAME_FAULTS  # which places a new order
    return steps if entry.includes_retry or removes_name else (*steps, AdviceStep("Then try again."))


def _get_remedy_for_cause(cause: str) -> ConditionRemedy:
    return _REMEDY_BY_CAUSE.get(
        cause, ConditionRemedy.CHANGE if cause in load_runbook_entries() else ConditionRemedy.RENEW
    )


def describe_expiry(inputs: ConditionInputs) -> str:
    """Return the sentence that says which certificate of the chain has expired."""
    return "The CA certificate in the chain has expired." if inputs.expires_with_ca else EXPIRED_SENTENCE


def _build_expired_condition(underlying: CertificateCondition, inputs: ConditionInputs) -> CertificateCondition:
    is_unexplained = underlying.code in {ConditionCode.LATE, ConditionCode.FINE}
    if underlying.runbook_key in UNUSED_KEYS:
        sentence = f"{describe_expiry(inputs)} {underlying.sentence}"
        return replace(underlying, code=ConditionCode.EXPIRED, sentence=sentence)
    if not inputs.has_acme_client and (is_unexplained or underlying.code is ConditionCode.DUE):
        steps = underlying.steps or load_runbook_entries()["renewal needed"].steps
        underlying = _advise_replacement(replace(underlying, steps=steps), inputs)
    expired = describe_expiry(inputs)
    sentence = expired if is_unexplained else f"{expired} {underlying.sentence}"
    if underlying.may_be_unused:
        return replace(underlying, code=ConditionCode.EXPIRED, sentence=f"{expired} {_UNUSED_SENTENCE}")
    condition = replace(underlying, code=ConditionCode.EXPIRED, severity=Severity.BAD, sentence=sentence)
    return rate_as_unused(condition, inputs) if inputs.is_unused and not _is_unsafe(underlying) else condition


def _advise_replacement(condition: CertificateCondition, inputs: ConditionInputs) -> CertificateCondition:
    """Return a condition that a new version ends. Its own steps apply only if the server renews the certificate."""
    if inputs.is_renewed_manually:
        steps = load_runbook_entries()["manual renewal"].steps
        return replace(condition, remedy=ConditionRemedy.NONE, steps=steps, runbook_key="manual renewal")
    if inputs.has_acme_client:
        steps = load_runbook_entries()["revoked at client"].steps
        return replace(condition, remedy=ConditionRemedy.HOSTS, steps=steps, runbook_key="")
    return replace(condition, remedy=ConditionRemedy.RENEW)


def _combine_with_failure(problem: CertificateCondition, failure: CertificateCondition) -> CertificateCondition:
    """Return a problem, with the cause and the advice of the failure that prevents the certificate's replacement."""
    return replace(
        failure,
        code=problem.code,
        severity=problem.severity,
        sentence=f"{problem.sentence} {failure.sentence}",
        outage_at=problem.outage_at,
        is_outage=problem.is_outage,
    )


def _check_renewal_failing(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    renewal = inputs.renewal
    if not renewal.error:
        return None
    steps = load_runbook_entries()["renewal needed"].steps
    runbook_key = _choose_runbook_key(renewal.runbook_key, renewal.cause)
    diagnosis = inputs.diagnosis
    if diagnosis is not None and diagnosis.steps:
        runbook_key = diagnosis.runbook_key or runbook_key
        steps = diagnosis.steps
    elif runbook_key:
        steps = load_runbook_entries()[runbook_key].with_files(inputs.defining_files).steps
    summary = "The renewal could not be attempted." if not renewal.failures else "The renewal is failing."
    if diagnosis is not None and diagnosis.other_names and inputs.validity is not None and now < inputs.validity.end:
        failing_names = format_truncated_name_list(diagnosis.names)
        summary = f"The renewal is failing for {failing_names}. {describe_other_names(diagnosis, inputs.validity.end)}"
    is_harmless = inputs.omission_overdue_at is not None and now < inputs.omission_overdue_at
    rate_limit_note = f"The renewal is waiting for a CA rate limit: {renewal.waits_for}. " if renewal.waits_for else ""
    return CertificateCondition(
        code=ConditionCode.FAILING,
        severity=Severity.WARN if is_harmless else _compute_blocked_renewal_severity(inputs, now),
        sentence=_describe_failure(f"{rate_limit_note}{summary}", runbook_key, inputs.issuer, renewal.error),
        remedy=_get_remedy_for_cause(renewal.cause),
        steps=steps,
        runbook_key=runbook_key,
        cause=renewal.cause,
        cure=renewal.cure,
        error=renewal.error,
        diagnosis=diagnosis,
        failures=renewal.failures,
        next_try=renewal.retry_at,
    )


def _check_issuer_missing(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if inputs.blocker is None or inputs.blocker.setting is not BlockingSetting.MISSING_ISSUER:
        return None
    due = inputs.plan is not None and inputs.plan.due <= now
    return CertificateCondition(
        code=ConditionCode.NO_ISSUER,
        severity=Severity.BAD if due or inputs.disclosed or inputs.awaits_key_replacement else Severity.WARN,
        sentence=f"The issuer '{inputs.issuer}' is not configured, so the certificate will not be renewed.",
        remedy=ConditionRemedy.ISSUER,
        steps=load_runbook_entries()["no_issuer"].with_files(inputs.defining_files).steps,
        runbook_key="no_issuer",
    )


def _check_key_holder_missing(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if inputs.holder_missing_from is None or now < inputs.holder_missing_from:
        return None
    is_due = inputs.plan is not None and inputs.plan.due <= now
    return CertificateCondition(
        code=ConditionCode.UNRENEWABLE,
        severity=Severity.BAD if is_due else Severity.WARN,
        sentence="The certificate is not renewed, because the host that holds its key was removed, or has no token.",
        remedy=ConditionRemedy.HOSTS,
        steps=load_runbook_entries()["host_token"].steps,
        runbook_key="host_token",
    )


def _check_unrenewable(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    blocker = inputs.blocker
    if blocker is None or blocker.setting is BlockingSetting.MISSING_ISSUER:
        return None
    remedy, runbook_key = _FIX_BY_BLOCKING_SETTING[blocker.setting]
    is_due = inputs.plan is not None and inputs.plan.due <= now
    return CertificateCondition(
        code=ConditionCode.UNRENEWABLE,
        severity=Severity.BAD if is_due else Severity.WARN,
        sentence=append_error(UNRENEWABLE_SENTENCE, blocker.reason),
        remedy=ConditionRemedy.ISSUER if inputs.has_acme_client and remedy is ConditionRemedy.CHANGE else remedy,
        steps=load_runbook_entries()[runbook_key].with_files(inputs.defining_files).steps,
        runbook_key=runbook_key,
    )


def _check_renewal_in_progress(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if inputs.attempt is None or not inputs.has_attempt_in_progress(now):
        return None
    wait = inputs.attempt.csr_wait
    if wait is not None:
        subject = "An edit is pending. Its order" if inputs.attempt.reason == REQUEST_REASON else "An order"
        sentence = f"{subject} waits for {wait.describe()}, at most until {format_utc_time(wait.until)}."
        steps = load_runbook_entries()["waiting for CSR"].steps
        if wait.refusal:
            sentence = f"{sentence} The server has refused the host's CSR: {wait.refusal}."
            steps = build_text_steps("Remove the cause of the refusal, or cancel the order.")
        return CertificateCondition(
            code=ConditionCode.RENEWING,
            severity=Severity.BUSY,
            sentence=sentence,
            steps=steps,
            runbook_key="waiting for CSR",
        )
    return CertificateCondition(
        code=ConditionCode.RENEWING,
        severity=Severity.BUSY,
        sentence=f"An order is in progress ({inputs.attempt.reason or 'requested'}).",
    )


def _check_certificate_revoked(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if not inputs.revoked:
        return None
    sentence = "The certificate was revoked because its private key may be compromised. It needs a new key."
    condition = _build_new_key_required_condition(ConditionCode.REVOKED, sentence, inputs)
    order = _check_renewal_in_progress(inputs, now)
    if order is not None and order.runbook_key == "waiting for CSR":
        runbook_key = "unanswered CSR"
        steps = load_runbook_entries()[runbook_key].steps
        condition = replace(condition, sentence=f"{sentence} {order.sentence}", steps=steps, runbook_key=runbook_key)
    return replace(condition, outage_at=inputs.revoked_at, is_outage=True)


def _check_revoked_by_ca(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    window = inputs.renewal.ari
    if inputs.revoked:
        return None
    if window is not None and window.revoked:
        revoked_at = window.start
        sentence = f"The CA revoked the certificate at {format_utc_time(revoked_at)}."
    elif inputs.has_revoked_serial and not inputs.has_attempt_in_progress(now):
        revoked_at = None
        sentence = "The certificate was revoked, but is still the current version, for example after a restore."
    else:
        return None
    condition = CertificateCondition(
        code=ConditionCode.REVOKED,
        severity=Severity.BAD,
        sentence=sentence,
        steps=load_runbook_entries()["renewal needed"].steps,
        outage_at=revoked_at,
        is_outage=True,
    )
    return _advise_replacement(condition, inputs)


def _check_chain_rejected(inputs: ConditionInputs, _now: datetime) -> CertificateCondition | None:
    if not inputs.renewal.defect:
        return None
    condition = CertificateCondition(
        code=ConditionCode.UNTRUSTED,
        severity=Severity.BAD,
        sentence=f"Clients reject the certificate, because {inputs.renewal.defect}.",
        remedy=ConditionRemedy.HOSTS,
        steps=load_runbook_entries()["untrusted"].steps,
        runbook_key="untrusted",
        is_outage=True,
    )
    return condition if inputs.has_acme_client else _advise_replacement(condition, inputs)  # the steps cover clients


def _check_key_disclosed(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    """Report a leaked key from stored state alone, because a restart forgets failures, and an order can hang."""
    is_reported = inputs.awaits_key_replacement and not inputs.is_renewed_manually  # an import has its own condition
    if not inputs.disclosed and not is_reported:
        return None
    sentence = "The certificate's private key was reported as compromised, or was pasted into a request."
    condition = _build_new_key_required_condition(ConditionCode.KEY_DISCLOSED, sentence, inputs)
    order = _check_renewal_in_progress(inputs, now)
    if order is not None and order.runbook_key == "waiting for CSR":
        runbook_key = "leaked key waits for host"
        wait = inputs.attempt.csr_wait if inputs.attempt else None
        steps = load_runbook_entries()[runbook_key].with_case("refused" if wait and wait.refusal else "").steps
        return replace(condition, sentence=f"{sentence} {order.sentence}", steps=steps, runbook_key=runbook_key)
    if order is not None:
        step = AdviceStep("Follow the order", "on the certificate's page", "acme-manager certificate show CERTIFICATE")
        return replace(condition, sentence=f"{sentence} {order.sentence}", steps=(step,))
    hold = None if inputs.disclosed else _check_renewal_on_hold(inputs, now)
    return condition if hold is None else _combine_with_failure(condition, hold)


def _build_new_key_required_condition(
    code: ConditionCode, sentence: str, inputs: ConditionInputs
) -> CertificateCondition:
    remedy = ConditionRemedy.RENEW
    runbook_key = "disclosed"
    if inputs.has_acme_client:
        remedy = ConditionRemedy.HOSTS
        runbook_key = "disclosed client key"
    elif inputs.is_renewed_manually:
        remedy = ConditionRemedy.NONE
        runbook_key = "disclosed imported key"
    elif inputs.host_key:
        remedy = ConditionRemedy.CHANGE
        runbook_key = "revoked host key" if inputs.revoked else "disclosed host key"
    steps = load_runbook_entries()[runbook_key].steps
    return CertificateCondition(
        code=code, severity=Severity.BAD, sentence=sentence, remedy=remedy, steps=steps, runbook_key=runbook_key
    )


def _check_manual_renewal_due(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    plan = inputs.plan
    if not inputs.is_renewed_manually or plan is None or inputs.validity is None or now < plan.due:
        return None
    has_expired = now >= inputs.validity.end
    deadline = "now" if has_expired else f"by {format_utc_time(inputs.validity.end)}"
    sentence = f"The imported certificate must be renewed manually {deadline}."
    runbook_key = "import to revoke" if inputs.awaits_revocation else "manual renewal"
    steps = load_runbook_entries()[runbook_key].steps
    if inputs.awaits_revocation:
        sentence = f"The imported certificate must be revoked manually ({plan.reason})."
    elif plan.code == "forced":
        sentence = f"The imported certificate must be replaced manually ({plan.reason})."
        steps += build_text_steps("Revoke the old certificate at its CA.")
    elif inputs.expires_with_ca:
        if not has_expired:
            sentence = f"{sentence} That date is the expiry of its CA certificate."
        steps += build_text_steps(
            "If the CA has renewed its own certificate, import this certificate with the new chain."
        )
    if inputs.renewal_note:
        steps += build_text_steps(f"Renewal note: {inputs.renewal_note}")
    return CertificateCondition(
        code=ConditionCode.MANUAL_RENEWAL,
        severity=Severity.BAD if plan.code == "forced" else _compute_blocked_renewal_severity(inputs, now),
        sentence=sentence,
        steps=steps,
        runbook_key=runbook_key,
        outage_at=inputs.validity.end,
        needs_replacement=plan.code == "forced",
    )


def _check_renewal_waiting(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    plan = inputs.plan
    limit = inputs.renewal.waits_for
    if plan is None or inputs.has_acme_client:  # the server's rate limits and calendar don't delay an ACME client
        return None
    if limit and plan.due <= now:
        return CertificateCondition(
            code=ConditionCode.WAITING,
            severity=Severity.BAD if now >= plan.end else Severity.BUSY,
            sentence=f"The renewal is due, and is waiting for a CA rate limit: {limit}.",
        )
    if plan.code == "calendar" and plan.end <= now < plan.due:
        sentence = "The renewal window has passed. The renewal is waiting until the renewal calendar allows it."
        return CertificateCondition(
            code=ConditionCode.WAITING,
            severity=Severity.WARN,
            sentence=sentence,
            remedy=ConditionRemedy.RENEW,
            steps=load_runbook_entries()["renewal needed"].steps,
        )
    return None


def _check_renewal_overdue(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if inputs.overdue_at is None or now < inputs.overdue_at:
        return None
    if inputs.may_be_unused:
        return CertificateCondition(
            code=ConditionCode.LATE,
            severity=Severity.WARN,
            sentence=_UNUSED_SENTENCE,
            remedy=ConditionRemedy.HOSTS,
            steps=load_runbook_entries()["unused by client"].steps,
            runbook_key="unused by client",
            may_be_unused=True,
        )
    sentence = "The renewal window has passed, but the certificate has not been renewed."
    remedy = ConditionRemedy.RENEW
    runbook_key = "client" if inputs.has_acme_client else "overdue"
    steps = load_runbook_entries()[runbook_key].steps
    if inputs.has_acme_client:
        sentence = "The renewal window has passed, but the ACME client has not renewed the certificate."
        remedy = ConditionRemedy.HOSTS
        if inputs.attempt is not None and inputs.attempt.error:
            steps += build_text_steps(append_error("The client's last order failed.", inputs.attempt.error))
    is_uncertain = inputs.client_activity is ClientActivity.UNKNOWN and not inputs.has_evidence_of_use
    return CertificateCondition(
        code=ConditionCode.LATE,
        severity=Severity.WARN if is_uncertain else Severity.BAD,
        sentence=sentence,
        remedy=remedy,
        steps=steps,
        runbook_key=runbook_key,
    )


def _check_request_failed(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    # A due renewal is retried automatically.
    due = inputs.plan is not None and inputs.plan.due <= now and not inputs.has_acme_client
    restored = inputs.attempt is not None and inputs.attempt.outcome == "removed"
    if inputs.attempt is None or due or restored:
        return None
    if inputs.attempt.reason == RETURN_REASON:  # nobody has requested the order, and the names have their own alert
        return None
    condition = evaluate_failed_request(inputs.attempt, now, inputs.defining_files, inputs.request_diagnosis)
    is_failed_edit = inputs.attempt.reason == REQUEST_REASON and inputs.attempt.outcome == "failed"
    if condition is None or not is_failed_edit or inputs.has_acme_client:
        return condition
    steps = load_runbook_entries()["failed edit"].steps
    return replace(condition, steps=steps + condition.steps if condition.runbook_key else steps)


def _check_renewal_on_hold(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if not inputs.hold_reason or inputs.is_renewed_manually:
        return None
    sentence = f"Automatic renewal is on hold: {inputs.hold_reason}."
    runbook_key = "held for client" if inputs.has_acme_client and not inputs.awaits_revocation else "held"
    return CertificateCondition(
        code=ConditionCode.HELD,
        severity=_compute_blocked_renewal_severity(inputs, now),
        sentence=sentence,
        remedy=ConditionRemedy.OPERATION,
        steps=load_runbook_entries()[runbook_key].steps,
        runbook_key=runbook_key,
    )


def _check_expiring_while_paused(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if inputs.validity is None or inputs.pause_warning_at is None or now < inputs.pause_warning_at:
        return None
    sentence = _PAUSED_SENTENCE
    if now < inputs.validity.end:
        sentence = f"The certificate expires on {format_utc_time(inputs.validity.end)}. {sentence}"
    return CertificateCondition(
        code=ConditionCode.PAUSED,
        severity=_compute_blocked_renewal_severity(inputs, now),
        sentence=sentence,
        steps=load_runbook_entries()["renewal paused"].steps,
        runbook_key="renewal paused",
    )


def _check_renewal_paused(inputs: ConditionInputs, _now: datetime) -> CertificateCondition | None:
    if not inputs.is_paused:
        return None
    return CertificateCondition(code=ConditionCode.PAUSED, severity=Severity.QUIET, sentence=_PAUSED_SENTENCE)


def _check_renewal_due(inputs: ConditionInputs, now: datetime) -> CertificateCondition | None:
    if inputs.plan is None or inputs.plan.due > now or inputs.is_renewed_manually:
        return None
    sentence = "The renewal is due and about to start."
    if inputs.has_acme_client:
        sentence = "The renewal is due. The ACME client should renew the certificate at one of its next runs."
    return CertificateCondition(code=ConditionCode.DUE, severity=Severity.BUSY, sentence=sentence)


def _check_expiry_unknown(inputs: ConditionInputs, _now: datetime) -> CertificateCondition | None:
    if inputs.validity is not None:
        return None
    sentence = "The certificate's stored record has no readable expiry date, so it is not renewed automatically."
    condition = CertificateCondition(
        code=ConditionCode.UNKNOWN,
        severity=Severity.WARN,
        sentence=sentence,
        steps=load_runbook_entries()["unknown expiry"].steps,
        runbook_key="unknown expiry",
    )
    return _advise_replacement(condition, inputs)


def _build_valid_condition(inputs: ConditionInputs, _now: datetime) -> CertificateCondition:
    if inputs.is_renewed_manually:
        sentence = "It was imported, so a reminder to renew it is sent."
    elif inputs.has_acme_client:
        sentence = "An ACME client renews this certificate."
    else:
        sentence = "It will be renewed automatically."
    return CertificateCondition(code=ConditionCode.FINE, severity=Severity.GOOD, sentence=sentence)


_RULES: tuple[Callable[[ConditionInputs, datetime], CertificateCondition | None], ...] = (
    _check_certificate_revoked,
    _check_chain_rejected,
    _check_renewal_failing,
    _check_revoked_by_ca,
    _check_issuer_missing,
    _check_key_disclosed,
    _check_renewal_in_progress,
    _check_key_holder_missing,
    _check_unrenewable,
    _check_manual_renewal_due,
    _check_expiring_while_paused,
    _check_renewal_waiting,
    _check_renewal_overdue,
    _check_request_failed,
    _check_renewal_on_hold,
    _check_renewal_due,
    _check_expiry_unknown,
    _check_renewal_paused,
    _build_valid_condition,
)

_REMEDY_BY_CAUSE = {
    **dict.fromkeys(("caa", "dns", "credentials", "unknown_zone", "challenge"), ConditionRemedy.DNS),
    **dict.fromkeys(("rate_limit", "storage", "cluster"), ConditionRemedy.NONE),
    **dict.fromkeys(("ca_unavailable", "timeout", "paused", "cancelled", "internal"), ConditionRemedy.RENEW),
    **dict.fromkeys(("account", "private_ca"), ConditionRemedy.ISSUER),
    "order_held": ConditionRemedy.RENEW,
    "wrong_certificate": ConditionRemedy.RENEW,
}
_FIX_BY_BLOCKING_SETTING = {
    BlockingSetting.ISSUER: (ConditionRemedy.ISSUER, "unrenewable at issuer"),
    BlockingSetting.CHALLENGE: (ConditionRemedy.CHANGE, "unrenewable challenge"),
    BlockingSetting.DNS_CREDENTIALS: (ConditionRemedy.DNS, "unrenewable credentials"),
}
UNRENEWABLE_SENTENCE = "The certificate can't be renewed with the current settings."
EXPIRED_SENTENCE = "The certificate has expired."
_UNUSED_SENTENCE = (
    "The ACME client has not renewed the certificate, but has ordered other certificates. The certificate may no "
    "longer be in use."
)
_PAUSED_SENTENCE = "Automatic renewal is paused."


def _compute_blocked_renewal_severity(inputs: ConditionInputs, now: datetime) -> Severity:
    return Severity.BAD if inputs.window_end is not None and now >= inputs.window_end else Severity.WARN
