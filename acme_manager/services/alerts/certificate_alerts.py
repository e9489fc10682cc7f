"""Builds the notifications about the conditions of certificates: only those that need a person."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta

from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_rules import EXPIRED_SENTENCE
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
_ISSUER_ALERT_CAUSES = frozenset({"ca_unavailable", "private_ca", "account"})  # covered by the issuer's alert
_RENEWAL_CODES = frozenset({ConditionCode.EXPIRED, ConditionCode.FAILING, ConditionCode.LATE, ConditionCode.WAITING})
# The user who caused these conditions already knows about them.
_USER_CAUSED_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.HELD})


async def build_certificate_alerts(
    problem_entries: Iterable[CatalogueEntry], forecast: OutageForecast, alerted_issuers: Collection[str]
) -> list[Alert]:
    """Return one alert for each CA, or zone at a CA, that lists the causes like the home page.

    Alerts are not keyed by cause, because a certificate can fail for a different reason in each attempt, and expire
    meanwhile. Alerts that share a single cause are sent together. Failures that the alerts of the
    `alerted_issuers` explain are left out, until a certificate expires.
    """
    groups: dict[tuple[str, ...], list[CertificateProblem]] = defaultdict(list)
    async for entry in CooperativeIterator(problem_entries):
        condition = entry.condition
        if condition.code in HOST_CONDITION_CODES or condition.code in _USER_CAUSED_CODES:
            continue
        is_transient = condition.cure != FailureRecovery.PERSON and (
            condition.failures < _TRANSIENT_FAILURE_THRESHOLD or condition.runbook_key in _ISSUER_ALERT_CAUSES
        )
        if condition.cause and is_transient and condition.severity is not Severity.BAD:
            continue
        issuer = entry.certificate.next_issuer
        is_explained = issuer in alerted_issuers and condition.cause in _ISSUER_ALERT_CAUSES
        if is_explained and condition.code is not ConditionCode.EXPIRED:
            continue
        kind = "renewal" if condition.code in _RENEWAL_CODES else condition.code
        group_key = issuer_wide_cause(condition, issuer) or (kind, issuer, guess_dns_zone(entry.certificate.domain))
        if entry.certificate.imported:  # each purchase needs its own reminder, with its own note
            group_key = ("renewal", issuer, entry.certificate.key)
        groups[group_key].append(problem_from_catalogue_entry(entry))
    alerts = []
    async for (kind, issuer, *zones), cases in CooperativeIterator(groups.items()):
        alert = _make_certificate_group_alert(
            " ".join(("certificates", kind, issuer, *zones)), issuer, "".join(zones), cases
        )
        if cases[0].condition.code is ConditionCode.MANUAL_RENEWAL:
            alert = replace(alert, worse=_find_latest_reminder(cases[0].condition.outage_at, forecast.at))
        alerts.append(replace(alert, by=forecast.find_first_outage_time((), (case.id.key for case in cases))))
    return alerts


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
        title=f"{subject}: {_TITLES.get(first.condition.code, 'needs attention')}{others}",
        detail="\n\n".join(paragraphs),
        worse=max((expired_at for case in cases if (expired_at := case.expired) is not None), default=None),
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


_TITLES = {
    ConditionCode.EXPIRED: "expired",
    ConditionCode.REVOKED: "revoked",
    ConditionCode.UNTRUSTED: "rejected by clients",
    ConditionCode.FAILING: "the renewal is failing",
    ConditionCode.LATE: "not renewed in time",
    ConditionCode.KEY_DISCLOSED: "the private key was exposed",
    ConditionCode.MANUAL_RENEWAL: "a manual renewal is due",
    ConditionCode.NO_ISSUER: "the issuer is not configured",
    ConditionCode.WAITING: "the renewal is delayed",
    ConditionCode.UNKNOWN: "no expiry date",
}
