"""The rows of the Overview page's alert list: their order, their actions, and the details of failures."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import filterfalse, takewhile
from operator import itemgetter
from typing import Any

import msgspec

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.active_alert import MAX_LISTED_CONSEQUENCES, ActiveAlert
from acme_manager.domain.alerts.alert import Alert, get_page_name
from acme_manager.domain.alerts.explanation import AlertExplanation, explain_alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.problem import Fix, FixStep, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.silence import Silence
from acme_manager.domain.alerts.visibility import Subject, can_fix, can_see
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import (
    build_certificate_page_url,
    build_certificate_query_params,
    build_page_url,
)
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import (
    VisibleAlerts,
    build_reader,
    compute_alert_id,
    find_certificate_to_restore,
    find_issuer_to_leave,
    find_permitted_steps,
    is_about_certificates,
    is_follow_up,
    rank_alert_urgency,
)
from acme_manager.server.actions.silences import (
    can_silence_alert,
    find_silences_by_alert_id,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.activity.attempts import FAILED, REMOVED
from acme_manager.server.services.monitoring.alerts.grouping import (
    CertificateCase,
    CertificateCaseGroup,
    worst_severity,
)
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import get_certificate_group
from acme_manager.server.web.certificates.form_helpers import build_retry_request_url

MAX_LISTED_GROUPS = 8
_MAX_ROWS_PER_ALERT_KIND = 10
_ALERT_KIND_NAMES = {"approval pending": "pending approval requests", "approval decided": "decided approval requests"}
_PAGE_LINK_TEXTS = {
    "dns": "View DNS providers",
    "findings": "View certificates",
    "ratelimits": "View rate limits",
}


class AlertAction(msgspec.Struct, frozen=True):
    """A link to `address`, or a button that posts `fields` to it."""

    text: str
    address: str
    fields: Mapping[str, str] | None = None


class FailureHistory(msgspec.Struct, frozen=True, kw_only=True):
    """When the attempts began to fail, the response of the CA, and the (record, server, answer) of DNS checks."""

    since: datetime | None
    ca_response: str
    dns_answers: Sequence[tuple[str, str, str]]


class AlertRow(msgspec.Struct, frozen=True, kw_only=True):
    """An `alert`, with a `group` if its roots are certificates. The first of the `actions` is the main one."""

    key: str
    severity: Severity
    outage_at: datetime | None
    link: str
    actions: Sequence[AlertAction]
    explanation: AlertExplanation
    silenced_until: datetime | None = None
    alert: Alert
    group: CertificateCaseGroup | None = None
    history: FailureHistory | None = None
    consequences: Sequence[ActiveAlert] = ()
    consequence_count: int = 0
    who_can_fix: str = ""


async def build_alert_rows(viewer: Viewer, visible: VisibleAlerts) -> Sequence[AlertRow]:
    """Return the most urgent alerts and certificate groups: confirmed outages first, then the earliest outage."""
    rank = partial(rank_alert_urgency, forecast=visible.forecast)
    listed: list[ActiveAlert] = [
        *await _summarize_frequent_alerts(filterfalse(is_about_certificates, visible.alerts), visible.forecast),
        *sorted(filter(is_about_certificates, visible.alerts), key=rank)[:MAX_LISTED_GROUPS],
    ]
    silences = await find_silences_by_alert_id(viewer, visible)
    return [await _build_row(viewer, alert, silences) for alert in sorted(listed, key=rank)]


async def _build_row(viewer: Viewer, alert: ActiveAlert, silences: Mapping[str, Silence]) -> AlertRow:
    group = get_certificate_group(alert.roots)
    summary = alert.summary
    alert_id = compute_alert_id(alert)
    silence = silences.get(alert_id)
    if group is None:
        actions = list(_iter_page_actions(viewer, summary))
    else:
        actions = list(_iter_fix_actions(viewer, alert, group))
    if summary.runbook_link:
        actions.append(AlertAction("Troubleshooting", summary.runbook_link))
    affected = get_certificate_group(alert.problems) if group is None else None
    if affected is not None:
        actions += _iter_group_actions(viewer, alert, affected)
    if viewer.session is not None:
        issuer = await find_issuer_to_leave(viewer, alert)
        if issuer:
            actions.insert(0, _build_move_action(group, issuer))
        if viewer.admin and is_follow_up(alert):
            actions.append(AlertAction("Dismiss", "alert-dismiss", {"id": alert_id}))
        if can_silence_alert(viewer, alert) and not alert.roots[0].is_summary:
            actions.append(AlertAction("Silence…", build_page_url("alert-silence", id=alert_id)))
    return AlertRow(
        key=group.first.id.key if group else summary.key,
        severity=summary.severity,
        outage_at=summary.by,
        link=summary.page,
        explanation=explain_alert(summary),
        alert=summary,
        group=group,
        history=_read_failure_history(group.first.id) if group else None,
        actions=actions,
        silenced_until=silence.expires_at if silence else None,
        consequences=alert.consequences[:MAX_LISTED_CONSEQUENCES],
        consequence_count=len(alert.consequences),
        who_can_fix=alert.who_can_fix,
    )


def _build_move_action(group: CertificateCaseGroup | None, issuer: str) -> AlertAction:
    if group is None:
        selection = {"issuers": issuer}
    else:
        selection = {"serials": ",".join(case.about.serial for case in group.certificate_cases)}
    return AlertAction("Move to another issuer…", "operation-new", {"kind": "move", **selection})


async def _summarize_frequent_alerts(alerts: Iterable[ActiveAlert], forecast: OutageForecast) -> list[ActiveAlert]:
    """Return the most urgent alerts of each kind, and a summary of the others, so that no kind hides another kind."""
    ranked_by_kind = defaultdict[str, list[tuple[tuple[bool, float, int], ActiveAlert]]](list)
    async for alert in CooperativeIterator(alerts):
        kind = alert.roots[0].code
        ranked_by_kind[kind].append((rank_alert_urgency(alert, forecast), alert))
    listed = []
    for kind, ranked in ranked_by_kind.items():
        similar = [alert for _, alert in sorted(ranked, key=itemgetter(0))]
        if len(similar) > _MAX_ROWS_PER_ALERT_KIND:
            last_row = _MAX_ROWS_PER_ALERT_KIND - 1
            similar[last_row:] = [_build_summary_alert(kind, similar[last_row:])]
        listed += similar
    return listed


def _build_summary_alert(kind: str, alerts: Sequence[ActiveAlert]) -> ActiveAlert:
    most_urgent = alerts[0].summary
    has_common_page = len({alert.summary.page for alert in alerts}) == 1
    description = _ALERT_KIND_NAMES.get(kind, f"alerts such as: {most_urgent.title}")
    remainder = Problem(
        key=f"{kind} summary",
        is_summary=True,
        code="",
        severity=worst_severity({alert.severity for alert in alerts}),
        title=f"{len(alerts):,} more {description}",
        detail="" if has_common_page else "To see all alerts, run `acme-manager alert list`.",
        outage_at=most_urgent.by,
        fix=Fix(most_urgent.page if has_common_page else "", most_urgent.action),
    )
    return ActiveAlert(roots=[remainder], reader=alerts[0].reader, at=alerts[0].at)


def _build_page_action(page: str, text: str = "") -> AlertAction:
    """Return the link to the page on which a problem is fixed."""
    default_text = _PAGE_LINK_TEXTS.get(page.partition("?")[0], f"View {get_page_name(page).lower()}")
    return AlertAction(text or default_text, page)


def find_cause_action(viewer: Viewer, fix: Fix) -> AlertAction | None:
    """Return the link for the step FIX_CAUSE, if a fix has that step, and the viewer may take it."""
    reader = build_reader(viewer)
    subject = fix.blocker or Subject()
    if FixStep.FIX_CAUSE in fix.steps and fix.page and can_see(reader, subject) and can_fix(reader, subject):
        return _build_page_action(fix.page, fix.action)
    return None


def _iter_page_actions(viewer: Viewer, alert: Alert) -> Iterator[AlertAction]:
    deleted_id = find_certificate_to_restore(viewer, alert)
    if deleted_id is not None and viewer.session is not None:
        yield AlertAction("Restore…", build_certificate_page_url(deleted_id))
    if alert.page:
        yield _build_page_action(alert.page, alert.action)


def _iter_fix_actions(viewer: Viewer, alert: ActiveAlert, group: CertificateCaseGroup) -> Iterator[AlertAction]:
    """Yield the buttons of a fix. Until its cause is fixed, a retry fails, and is therefore not the main button."""
    fix = alert.roots[0].fix
    first = group.first
    steps = []
    if group.count > 1:
        steps = list(_iter_group_actions(viewer, alert, group))
    elif _may_change(viewer, Scope.UPDATE if first.has_certificate else Scope.CREATE, first.id):
        steps = list(_iter_step_actions(viewer, fix.steps, first))
        if FixStep.REPLACE_KEY in fix.steps:
            yield AlertAction("Replace key…", build_certificate_page_url(first.id, "certificate-replace-key"))
    cause_action = find_cause_action(viewer, fix)
    if cause_action is not None:
        yield cause_action
    elif FixStep.CHANGE_ISSUER in fix.steps:
        yield AlertAction("View issuers", "issuers")
    links = []
    if len(group.certificate_cases) > 1:
        links.append(AlertAction("View certificates", alert.summary.page))
    elif first.has_certificate:
        links.append(AlertAction("View certificate", alert.summary.page))
    yield from (links + steps) if FixStep.FIX_CAUSE in fix.steps else (steps + links)
    page = fix.page if viewer.admin else fix.read_only_page
    if page and cause_action is None:
        yield _build_page_action(page, fix.action if viewer.admin else "")


def _iter_step_actions(viewer: Viewer, steps: Iterable[FixStep], case: CertificateCase) -> Iterator[AlertAction]:
    fields = build_certificate_query_params(case.id)
    for step in steps:
        if step is FixStep.EDIT_REQUEST:
            yield AlertAction("Edit the request", build_retry_request_url(case.id))
        elif step is FixStep.REQUEST_AGAIN:
            yield AlertAction("Request again", build_retry_request_url(case.id))
        elif step is FixStep.DISMISS and _may_change(viewer, Scope.CREATE, case.id):
            yield AlertAction("Dismiss", "certificate-dismiss", fields)
        elif step is FixStep.EDIT:
            yield AlertAction("Edit certificate", build_certificate_page_url(case.id, "certificate-update"))
        elif step in {FixStep.RENEW, FixStep.REPEAT}:
            yield AlertAction("Retry now", "certificate-renew", fields)


def _iter_group_actions(viewer: Viewer, alert: ActiveAlert, group: CertificateCaseGroup) -> Iterator[AlertAction]:
    if viewer.session is None:
        return
    fields = build_certificate_query_params(group.first.id)
    steps = find_permitted_steps(viewer, alert, group).steps
    if FixStep.RETRY_ALL in steps:
        yield AlertAction("Retry all", "certificates-retry", fields)
    if FixStep.DISMISS in steps:
        text = "Dismiss failed requests" if group.certificate_cases else "Dismiss all"
        yield AlertAction(text, "certificates-dismiss", fields)


def _may_change(viewer: Viewer, scope: Scope, certificate_id: CertificateId) -> bool:
    """Return True if the viewer has the scope for the certificate, and a session with which to submit forms."""
    return viewer.session is not None and viewer.can_change_certificate(scope, certificate_id)


def _read_failure_history(certificate_id: CertificateId) -> FailureHistory:
    attempts = current_services().activity.attempts.latest_attempts(certificate_id)
    outcome = attempts[0].get("outcome") if attempts else ""
    failures = []
    if outcome in {FAILED, REMOVED}:
        failures = list(takewhile(lambda attempt: attempt.get("outcome") == outcome, attempts))
    last_failure: Mapping[str, Any] = failures[0] if failures else {}
    return FailureHistory(
        since=parse_timestamp(failures[-1].get("began")) if failures else None,
        ca_response=str(last_failure.get("problem", "")),
        dns_answers=[
            (record.get("name", ""), server.get("server", ""), server.get("words", ""))
            for record in last_failure.get("records", ())
            for server in record.get("servers", ())
            if not server.get("complete")
        ],
    )
