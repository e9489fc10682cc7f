"""The rows of the Overview page's alert list: their order, their actions, and the details of failures."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from itertools import takewhile
from operator import itemgetter
from typing import Any

import msgspec

from acme_manager.actions.access.permissions import Viewer
from acme_manager.actions.alerts import (
    VisibleAlerts,
    build_group_page_url,
    can_be_fixed_by_renewal,
    find_group_outage_time,
    rank_alert_urgency,
)
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_certificate_query_params
from acme_manager.domain.health.condition import ConditionCode, ConditionRemedy
from acme_manager.domain.times import parse_timestamp
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.activity.attempts import FAILED, REMOVED
from acme_manager.services.alerts.grouping import CertificateProblemGroup, worst_severity
from acme_manager.util.concurrency import CooperativeIterator
from acme_manager.web.certificates.form_helpers import build_retry_request_url

MAX_LISTED_GROUPS = 8
_MAX_ROWS_PER_ALERT_KIND = 10
_ALERT_KIND_NAMES = {"question": "pending approval requests", "answer": "decided approval requests"}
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
    """An `alert`, or a `group` of certificates with the same problem. The first of the `actions` is the main one."""

    key: str
    severity: Severity
    outage_at: datetime | None
    link: str
    actions: Sequence[AlertAction]
    alert: Alert | None = None
    group: CertificateProblemGroup | None = None
    history: FailureHistory | None = None


async def build_alert_rows(viewer: Viewer, visible: VisibleAlerts) -> Sequence[AlertRow]:
    """Return the most urgent alerts and certificate groups, ordered by when they would cause an outage."""
    rows = [_build_alert_row(viewer, alert) for alert in await _summarize_frequent_alerts(visible.alerts)]
    groups = [(find_group_outage_time(group, visible.forecast), group) for group in visible.groups]
    groups.sort(key=lambda entry: rank_alert_urgency(entry[0], entry[1].condition.severity))
    rows += [_build_group_row(viewer, group, outage_at) for outage_at, group in groups[:MAX_LISTED_GROUPS]]
    return sorted(rows, key=lambda row: rank_alert_urgency(row.outage_at, row.severity))


async def _summarize_frequent_alerts(alerts: Sequence[Alert]) -> list[Alert]:
    """Return the most urgent alerts of each kind, and a summary of the others, so that no kind hides another kind."""
    ranked_by_kind = defaultdict[str, list[tuple[tuple[float, int], Alert]]](list)
    async for alert in CooperativeIterator(alerts):
        kind = alert.key.partition(" ")[0]
        ranked_by_kind[kind].append((rank_alert_urgency(alert.by, alert.severity), alert))
    listed = []
    for kind, ranked in ranked_by_kind.items():
        similar = [alert for _, alert in sorted(ranked, key=itemgetter(0))]
        if len(similar) > _MAX_ROWS_PER_ALERT_KIND:
            last_row = _MAX_ROWS_PER_ALERT_KIND - 1
            similar[last_row:] = [_build_summary_alert(kind, similar[last_row:])]
        listed += similar
    return listed


def _build_summary_alert(kind: str, alerts: Sequence[Alert]) -> Alert:
    most_urgent = alerts[0]
    has_common_page = len({alert.page for alert in alerts}) == 1
    description = _ALERT_KIND_NAMES.get(kind, f"alerts such as: {most_urgent.title}")
    return Alert(
        key=f"{kind} summary",
        severity=worst_severity({alert.severity for alert in alerts}),
        title=f"{len(alerts):,} more {description}",
        detail="" if has_common_page else "To see all alerts, run `acme-manager alert list`.",
        by=most_urgent.by,
        page=most_urgent.page if has_common_page else "",
        action=most_urgent.action,
    )


def _build_alert_row(viewer: Viewer, alert: Alert) -> AlertRow:
    actions = []
    if alert.deleted:
        deleted_id = CertificateId.from_key(alert.deleted)
        if _may_change(viewer, Scope.DELETE, deleted_id):
            actions.append(AlertAction("Restore…", build_certificate_page_url(deleted_id)))
    if alert.page:
        link_text = _PAGE_LINK_TEXTS.get(alert.page.partition("?")[0], f"View {alert.link.lower()}")
        actions.append(AlertAction(alert.action or link_text, alert.page))
    if alert.runbook_link:
        actions.append(AlertAction("Troubleshooting", alert.runbook_link))
    return AlertRow(
        key=alert.key, severity=alert.severity, outage_at=alert.by, link=alert.page, actions=actions, alert=alert
    )


def _build_group_row(viewer: Viewer, group: CertificateProblemGroup, outage_at: datetime | None) -> AlertRow:
    link = build_group_page_url(group)
    if group.count == 1:
        actions = list(_list_certificate_actions(viewer, group))
    else:
        actions = list(_list_group_actions(viewer, group, link))
    remedy = group.condition.remedy
    if remedy is ConditionRemedy.DNS:
        actions.append(AlertAction("View DNS providers", "dns"))
    elif remedy is ConditionRemedy.ISSUER:
        actions.append(AlertAction("View issuers", "issuers"))
    elif remedy is ConditionRemedy.OPERATION and viewer.admin:
        actions.append(AlertAction("View bulk operations", "operations"))
    if group.condition.runbook_link:
        actions.append(AlertAction("Troubleshooting", group.condition.runbook_link))
    return AlertRow(
        key=group.first.id.key,
        severity=group.condition.severity,
        outage_at=outage_at,
        link=link,
        actions=actions,
        group=group,
        history=_read_failure_history(group.first.id),
    )


def _list_certificate_actions(viewer: Viewer, group: CertificateProblemGroup) -> Iterator[AlertAction]:
    certificate_id = group.first.id
    condition = group.condition
    fields = build_certificate_query_params(certificate_id)
    if not group.first.has_certificate:
        if _may_change(viewer, Scope.CREATE, certificate_id):
            text = "Edit the request" if condition.code is ConditionCode.REQUEST_FAILED else "Request again"
            yield AlertAction(text, build_retry_request_url(certificate_id))
            yield AlertAction("Dismiss", "certificate-dismiss", fields)
        return
    if _may_change(viewer, Scope.UPDATE, certificate_id):
        if condition.remedy is ConditionRemedy.CHANGE:
            yield AlertAction("Edit certificate", build_certificate_page_url(certificate_id, "certificate-update"))
        if can_be_fixed_by_renewal(group.first):
            yield AlertAction("Retry now", "certificate-renew", fields)
    yield AlertAction("View certificate", build_certificate_page_url(certificate_id))


def _list_group_actions(viewer: Viewer, group: CertificateProblemGroup, list_link: str) -> Iterator[AlertAction]:
    fields = build_certificate_query_params(group.first.id)
    if group.retryable_cases and _may_change(viewer, Scope.UPDATE, group.first.id):
        yield AlertAction("Retry all", "certificates-retry", fields)
    if len(group.certificate_cases) > 1:
        yield AlertAction("View certificates", list_link)
    if not group.certificate_cases and _may_change(viewer, Scope.CREATE, group.first.id):
        yield AlertAction("Dismiss all", "certificates-dismiss", fields)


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
