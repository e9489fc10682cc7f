"""The rule for the conditions of certificates, and for failed requests."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import timedelta

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.advice import AdviceStep, Steps, fill_arguments, format_advice
from acme_manager.domain.alerts.explanation import ISSUER_ALERT_CAUSES
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode
from acme_manager.domain.health.condition_rules import EXPIRED_SENTENCE
from acme_manager.domain.health.condition_traits import get_condition_label
from acme_manager.domain.health.unused import SITE_REMOVED_KEY
from acme_manager.domain.orders.causes import CHALLENGE, FailureRecovery
from acme_manager.domain.orders.validation_advice import format_failing_names
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.monitoring.alerts.compatibility import (
    build_certificate_notification_key,
    build_reminder_key,
    list_certificate_problem_keys,
)
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import CertificateFixes
from acme_manager.server.services.monitoring.alerts.fixes.credentials_fix import list_required_credentials
from acme_manager.server.services.monitoring.alerts.grouping import (
    CertificateCase,
    CertificateCaseGroup,
)
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.revocations import list_serials_awaiting_deletion

_TRANSIENT_FAILURE_THRESHOLD = 3  # consecutive failures before an alert; that takes two hours
_KEY_REPLACEMENT_TIME = timedelta(minutes=2)  # a replacement that succeeds within this time notifies nobody
# The user who caused these conditions already knows about them.
_USER_CAUSED_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.HELD})


async def find_certificate_problems(state: NodeState) -> Sequence[Problem]:
    """Return a problem for each certificate and each failed request. The rule for hosts reports deployments."""
    cases = CooperativeIterator(state.cases)
    fixes = CertificateFixes(state.sources)
    awaiting_deletion = await list_serials_awaiting_deletion(state)
    return [
        _build_problem(case, fixes.choose(case), state)
        async for case in cases
        if case.about.serial_number not in awaiting_deletion and not _is_reported_by_renewal_test(case, state)
    ]


def _is_reported_by_renewal_test(case: CertificateCase, state: NodeState) -> bool:
    """Return True if the certificate of a removed site already has its one alert, which lasts beyond the expiry."""
    is_site_removed = case.condition.runbook_key == SITE_REMOVED_KEY
    return is_site_removed and bool(state.sources.failed_renewal_tests.list_problems(case.about))


def get_certificate_group(problems: Iterable[Problem]) -> CertificateCaseGroup | None:
    """Return the certificates and failed requests among problems; None if there are none."""
    cases = select_facts(problems, CertificateCase)
    return CertificateCaseGroup(cases=cases) if cases else None


def find_failed_renewal_key(case: CertificateCase) -> str:
    """Return the key of a certificate's problem if that problem covers a failed renewal test; otherwise "".

    A renewal that has failed for an unrelated, temporary reason must not hide the test's result.
    """
    condition = case.condition
    if condition.runbook_key == SITE_REMOVED_KEY:
        return ""
    covers_test = bool(condition.next_try) and (condition.cause == CHALLENGE or _needs_person(condition))
    return list_certificate_problem_keys(case)[0] if covers_test else ""


def _build_problem(case: CertificateCase, fix: Fix, state: NodeState) -> Problem:
    key, *lesser_keys = list_certificate_problem_keys(case)
    ref = Ref(kind=ObjectKind.CERTIFICATE, name=case.id.key, owner=case.id.owner)
    return Problem(
        key=key,
        code=case.condition.runbook_key,
        subject=Subject(ref=ref, visibility=Visibility.PUBLIC, resource=case.about),
        severity=case.condition.severity,
        outage_at=state.forecast.find_first_outage_time((), [ref.name]),
        escalated_at=case.expired,
        group="\0".join(("certificates", *case.cause)),
        fix=fix,
        arguments=_collect_arguments(case, state),
        facts=case,
        describe=_describe,
        needs_person=case.has_certificate and _needs_person(case.condition),
        awaits_retry=_is_key_replacement_new(case, state),
        notified_as=build_certificate_notification_key(case),
        supersedes=tuple(lesser_keys),
    )


def _is_key_replacement_new(case: CertificateCase, state: NodeState) -> bool:
    """Return True if the replacement of a leaked key has just started, and is not known to have failed."""
    if case.condition.code is not ConditionCode.KEY_DISCLOSED or case.condition.error:
        return False
    reported_at = state.cluster_state.directives.get_requirements(case.about).leak_reported_at
    return abs(state.now - from_unix_milliseconds(reported_at)) < _KEY_REPLACEMENT_TIME


def _collect_arguments(case: CertificateCase, state: NodeState) -> dict[str, str]:
    """Return the values for the placeholders in the commands of a certificate's advice."""
    if not any(step.command for step in case.condition.steps):
        return {}
    return {
        "ISSUER": case.issuer,
        "NAMES": ",".join(filter(None, (case.domain, case.about.san))),
        "ZONE": guess_dns_zone(case.domain),
        "CREDENTIALS": _find_only_credentials(case, state),
        "ID": state.cluster_state.directives.get_requirements(case.about).held_by,
    }


def _find_only_credentials(case: CertificateCase, state: NodeState) -> str:
    if case.condition.runbook_key != "credentials":
        return ""
    credentials = list_required_credentials(state.sources.context, case.about)
    return credentials.pop() if len(credentials) == 1 else ""


def _needs_person(condition: CertificateCondition) -> bool:
    if condition.code in _USER_CAUSED_CODES:
        return False
    if not condition.cause or condition.severity is Severity.BAD or condition.cure == FailureRecovery.PERSON:
        return True
    return condition.failures >= _TRANSIENT_FAILURE_THRESHOLD and condition.runbook_key not in ISSUER_ALERT_CAUSES


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    group = CertificateCaseGroup(cases=select_facts(problems, CertificateCase))
    steps = _select_steps(group, reader)
    return AlertText(
        title=format_group_title(group),
        detail=_describe_problem_group(group, steps),
        reason=group.condition.sentence,
        steps=steps,
        page=_build_page_url(group),
        runbook_key=group.condition.runbook_key,
        supersedes=build_reminder_key(group.first) if group.first.about.renewer is Renewer.PERSON else "",
    )


def _select_steps(group: CertificateCaseGroup, reader: Reader) -> Steps:
    """Return the advice. A command about one certificate is for the most urgent certificate of a group."""
    steps = group.condition.select_steps(is_admin=reader.is_admin)
    filled_steps = fill_arguments(steps, {"CERTIFICATE": group.first.id.key})
    if group.count == 1 or filled_steps == steps:
        return filled_steps
    return (*filled_steps, AdviceStep("Do the same for the other certificates."))


def format_group_title(group: CertificateCaseGroup) -> str:
    """Name the certificates in the most urgent condition, or their failing names, and count the other certificates."""
    condition = group.condition
    label = "Manual replacement needed" if condition.needs_replacement else get_condition_label(condition.code)
    cases = [case for case in group.cases if case.condition.code is condition.code]
    diagnoses = [case.condition.diagnosis for case in cases if case.condition.diagnosis is not None]
    if condition.code in {ConditionCode.FAILING, ConditionCode.REQUEST_FAILED} and len(diagnoses) == len(cases):
        title = f"{label}: {format_failing_names(diagnoses)}"
    else:
        title = f"{label}: {format_truncated_name_list((case.title for case in cases), len(cases))}"
    if len(cases) < group.count:
        title += f" ({group.count - len(cases):,} more affected)"
    return title


def _build_page_url(group: CertificateCaseGroup) -> str:
    """Return the page of a group's certificate, or the filtered list if the group has several."""
    if len(group.certificate_cases) > 1:
        return build_page_url("certificates", condition=list(group.counts_by_code), issuer=group.issuer, q=group.zone)
    return build_certificate_page_url(group.first.id)


def _describe_problem_group(group: CertificateCaseGroup, steps: Steps) -> str:
    # A notification has no page around it that says which certificate "it" is.
    expired_count = group.counts_by_code.get(ConditionCode.EXPIRED, 0)
    expired = f"{group.first.title} has expired."
    if expired_count > 1:
        expired = f"{expired_count:,} certificates have expired."
    sentence = group.condition.sentence.replace(EXPIRED_SENTENCE, expired)
    text = f"{sentence}\n{format_advice(steps)}".strip()
    if group.count == 1:
        return text
    origin = f" from {group.issuer}" if group.issuer else ""
    names = format_truncated_name_list((case.title for case in group.cases), group.count)
    return f"{text}\n\nCertificates{origin}: {names}"
