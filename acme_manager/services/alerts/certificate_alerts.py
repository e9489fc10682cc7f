"""Builds the notifications about the conditions of certificates: only those that need a person."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.explanation import ISSUER_ALERT_CAUSES, is_caused_by_issuer
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode
from acme_manager.domain.health.condition_rules import EXPIRED_SENTENCE, URGENT_REPLACEMENT_CODES
from acme_manager.domain.orders.causes import FailureRecovery
from acme_manager.services.alerts.grouping import (
    HOST_CONDITION_CODES,
    CertificateProblem,
    CertificateProblemGroup,
    group_problems_by_cause,
    issuer_wide_cause,
    problem_from_catalogue_entry,
)
from acme_manager.services.catalogue.views import CatalogueEntry
from acme_manager.util.concurrency import CooperativeIterator

_MAX_NAMES_PER_CAUSE = 10
_MAX_CAUSES_PER_ALERT = 5
_TRANSIENT_FAILURE_THRESHOLD = 3  # consecutive failures before an alert; that takes two hours
_REPEATED_REMINDER_DAYS = (30, 14, 7, 3, 1)  # before an imported certificate expires
_RENEWAL_KIND = "renewal"
_REPLACEMENT_KIND = "replacement"
_KINDS_FROM_LEAST_TO_WORST = (
    ConditionCode.MANUAL_RENEWAL,
    _RENEWAL_KIND,
    _REPLACEMENT_KIND,
    ConditionCode.KEY_DISCLOSED,
    ConditionCode.UNTRUSTED,
    ConditionCode.REVOKED,
)
_RENEWAL_CODES = frozenset(
    {ConditionCode.EXPIRED, ConditionCode.FAILING, ConditionCode.LATE, ConditionCode.WAITING, ConditionCode.UNRENEWABLE}
)
# The user who caused these conditions already knows about them.
_USER_CAUSED_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.HELD})


class NotifiedGroup(msgspec.Struct, frozen=True):
    """The certificates that share a notification. `zone` is empty if the cause affects the whole issuer."""

    alert_key: str
    issuer: str
    zone: str
    cases: Sequence[CertificateProblem]


async def group_notified_problems(
    problem_entries: Iterable[CatalogueEntry], alerted_issuers: Collection[str]
) -> list[NotifiedGroup]:
    """Return one group for each CA, or zone at a CA.

    Alerts are not keyed by cause, because a certificate can fail for a different reason in each attempt, and expire
    meanwhile. Alerts that share a single cause are sent together. Failures that the alerts of the
    `alerted_issuers` explain are left out, until a certificate expires, is revoked or has an exposed key.
    """
    groups: dict[tuple[str, ...], list[CertificateProblem]] = defaultdict(list)
    async for entry in CooperativeIterator(problem_entries):
        condition = entry.condition
        if condition.code in HOST_CONDITION_CODES or condition.code in _USER_CAUSED_CODES:
            continue
        is_transient = condition.cure != FailureRecovery.PERSON and (
            condition.failures < _TRANSIENT_FAILURE_THRESHOLD or condition.runbook_key in ISSUER_ALERT_CAUSES
        )
        if condition.cause and is_transient and condition.severity is not Severity.BAD:
            continue
        issuer = entry.certificate.next_issuer
        is_explained = issuer in alerted_issuers and is_caused_by_issuer(condition)
        if is_explained and condition.code not in {ConditionCode.EXPIRED, *URGENT_REPLACEMENT_CODES}:
            continue
        kind = get_problem_kind(condition)
        group_key = issuer_wide_cause(condition, issuer) or (kind, issuer, guess_dns_zone(entry.certificate.domain))
        if condition.code in URGENT_REPLACEMENT_CODES:  # a failed replacement must not resolve the alert
            group_key = (kind, issuer, guess_dns_zone(entry.certificate.domain))
        if entry.certificate.imported:  # each purchase needs its own reminder, with its own note
            group_key = (_RENEWAL_KIND if kind == ConditionCode.MANUAL_RENEWAL else kind, issuer, entry.certificate.key)
        groups[group_key].append(problem_from_catalogue_entry(entry))
    return [
        NotifiedGroup(_build_alert_key(kind, issuer, *zones), issuer, "".join(zones), cases)
        async for (kind, issuer, *zones), cases in CooperativeIterator(groups.items())
    ]


def _build_alert_key(*group_key: str) -> str:
    return " ".join(("certificates", *group_key))


def build_certificate_alert(group: NotifiedGroup, forecast: OutageForecast) -> Alert:
    """Return the alert of a group, which lists the causes like the Overview page."""
    escalation_times = (find_escalation_time(case, forecast.at) for case in group.cases)
    return replace(
        _make_certificate_group_alert(group.alert_key, group.issuer, group.zone, group.cases),
        worse=max(filter(None, escalation_times), default=None),
        by=forecast.find_first_outage_time((), (case.id.key for case in group.cases)),
        supersedes=_find_superseded_reminder_key(group),
    )


def _find_superseded_reminder_key(group: NotifiedGroup) -> str:
    """Return the key of an imported certificate's reminder, if the group is about a worse problem."""
    certificate = group.cases[0].about
    reminder_key = _build_alert_key(_RENEWAL_KIND, group.issuer, certificate.key)
    return reminder_key if certificate.imported and group.alert_key != reminder_key else ""


def get_problem_kind(condition: CertificateCondition) -> str:
    """Return the kind of a problem, which stays the same from the first failed renewal to the expiry."""
    if condition.needs_replacement:
        return _REPLACEMENT_KIND
    return _RENEWAL_KIND if condition.code in _RENEWAL_CODES else condition.code


def list_lesser_problem_kinds(kind: str) -> Sequence[str]:
    """Return the kinds of problems whose silence ends when a certificate gets a problem of this kind."""
    if kind not in _KINDS_FROM_LEAST_TO_WORST:
        return ()
    return _KINDS_FROM_LEAST_TO_WORST[: _KINDS_FROM_LEAST_TO_WORST.index(kind)]


def find_escalation_time(case: CertificateProblem, unix_now: float) -> datetime | None:
    """Return when a certificate has expired, or when its last reminder was due."""
    if case.condition.code is ConditionCode.MANUAL_RENEWAL:
        return _find_latest_reminder(case.condition.outage_at, unix_now)
    return case.expired


def _find_latest_reminder(expires_at: datetime | None, unix_now: float) -> datetime | None:
    """Return when the reminder about a manual renewal was last due to be repeated; None before the first time."""
    if expires_at is None:
        return None
    times = (expires_at - timedelta(days=days) for days in _REPEATED_REMINDER_DAYS)
    return max((time for time in times if time.timestamp() <= unix_now), default=None)


def _make_certificate_group_alert(key: str, issuer: str, zone: str, cases: Sequence[CertificateProblem]) -> Alert:
    causes = group_problems_by_cause(cases)
    first = causes[0]
    same_code_count = sum(case.condition.code is first.condition.code for case in cases)
    if same_code_count > 1:
        in_zone = f" in {zone}" if zone else ""
        subject = f"{same_code_count:,} certificates{in_zone}"
    else:
        subject = first.first.title
    others = f", and {len(cases) - same_code_count:,} more with other problems" if len(cases) > same_code_count else ""
    paragraphs = [
        _describe_problem_group(group, issuer, is_single_certificate=len(cases) == 1)
        for group in causes[:_MAX_CAUSES_PER_ALERT]
    ]
    if len(causes) > _MAX_CAUSES_PER_ALERT:
        paragraphs.append(f"Further causes, not listed here: {len(causes) - _MAX_CAUSES_PER_ALERT}.")
    list_page = build_page_url("certificates", condition=first.condition.code, issuer=issuer)
    return Alert(
        key=key,
        severity=first.condition.severity,
        title=f"{subject}: {_get_problem_title(first.condition)}{others}",
        detail="\n\n".join(paragraphs),
        page=build_certificate_page_url(first.first.about) if len(cases) == 1 else list_page,
        cause=" ".join(first.first.cause) if len(causes) == 1 else "",
        runbook_key=first.condition.runbook_key,
    )


def _describe_problem_group(group: CertificateProblemGroup, issuer: str, *, is_single_certificate: bool) -> str:
    names = [case.title for case in group.cases[:_MAX_NAMES_PER_CAUSE]]
    if group.count > _MAX_NAMES_PER_CAUSE:
        names.append(f"{group.count - _MAX_NAMES_PER_CAUSE:,} more")
    listed = "" if is_single_certificate else f"\n\nCertificates from {issuer}: {', '.join(names)}"
    # A notification has no page around it that says which certificate "it" is.
    expired = f"{group.count:,} certificates have expired." if group.count > 1 else f"{names[0]} has expired."
    sentence = group.condition.sentence.replace(EXPIRED_SENTENCE, expired)
    return f"{sentence}\n{group.condition.advice}".strip() + listed


def _get_problem_title(condition: CertificateCondition) -> str:
    if condition.needs_replacement:
        return "must be replaced manually"
    return _TITLES.get(condition.code, "needs attention")


_TITLES = {
    ConditionCode.EXPIRED: "expired",
    ConditionCode.REVOKED: "revoked",
    ConditionCode.UNTRUSTED: "rejected by clients",
    ConditionCode.FAILING: "the renewal is failing",
    ConditionCode.LATE: "not renewed in time",
    ConditionCode.KEY_DISCLOSED: "the private key was exposed",
    ConditionCode.MANUAL_RENEWAL: "a manual renewal is due",
    ConditionCode.NO_ISSUER: "the issuer is not configured",
    ConditionCode.UNRENEWABLE: "can't be renewed with the current settings",
    ConditionCode.WAITING: "the renewal is delayed",
    ConditionCode.UNKNOWN: "no expiry date",
}
