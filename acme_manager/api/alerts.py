"""`/api/v1/alerts`: the active alerts with their remedies, and the actions that they offer."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from datetime import datetime
from typing import Annotated, Literal
from urllib.parse import urlencode

import msgspec
from quart import Blueprint, Response

from acme_manager.actions.access.permissions import Viewer, require_viewer
from acme_manager.actions.alerts import (
    VisibleAlerts,
    build_group_page_url,
    build_overview_for_grouping,
    can_be_fixed_by_renewal,
    collect_visible_alerts,
    dismiss_failed_requests,
    find_group_outage_time,
    retry_failed_certificates,
)
from acme_manager.actions.certificates.details import audit_and_require_scope
from acme_manager.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateCountResponse,
    CertificateReference,
    SeverityLevel,
    build_certificate_reference,
    format_optional_time,
)
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.runbook import find_runbook_entry
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.health.status_labels import get_condition_label
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms
from acme_manager.errors import Conflict, NotFound
from acme_manager.http_server.forwarding.forward import runs_on_leader
from acme_manager.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.http_server.requests.query import SearchParameter, describe_choices, parse_query
from acme_manager.http_server.responses.json import json_response
from acme_manager.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.services.alerts.grouping import CertificateProblemGroup
from acme_manager.util.concurrency import CooperativeIterator
from acme_manager.util.paging import SortKey

routes = Blueprint("alerts", __name__, url_prefix="/api/v1/alerts")

_ID_BYTES = 6
_SEVERITY_RANKS = {level: rank for rank, level in enumerate(SeverityLevel)}
_MAX_LISTED_CERTIFICATES = 100
_ACTION_PROBLEMS = (401, 403, 404, 409, 503, 504)


class AlertAction(msgspec.Struct, frozen=True, kw_only=True):
    """A request that may resolve an alert: send `method` to `path`, with `body` as JSON unless it is null."""

    name: Literal["renew", "retry", "dismiss", "restore"]
    label: str
    method: str
    path: str
    body: dict[str, str] | None


class AlertResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An active alert. Certificates that fail for the same reason share one alert. Times are in RFC 3339.

    - `id`: stays the same for as long as the alert has the same cause.
    - `remedy`: the recommended action; empty if `detail` contains it.
    - `until`: when the alert ends automatically.
    - `outage_at`: when TLS clients will see an error unless the cause is fixed.
    - `certificates`: the first 100 of the `certificate_count` failing certificates and requests.
    - `page`, `runbook`: the paths of the related page of the web UI, and of the troubleshooting guide.
    - `actions`: the actions that the caller may take.
    """

    id: str
    severity: SeverityLevel
    title: str
    detail: str
    remedy: str
    since: str | None
    until: str | None
    outage_at: str | None
    next_attempt_at: str | None
    certificate_count: int
    certificates: list[CertificateReference]
    page: str
    runbook: str
    actions: list[AlertAction]


class AlertQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/alerts`."""

    q: SearchParameter = ""
    severity: Annotated[str, describe_choices("Only alerts with this severity", SeverityLevel)] = ""


@routes.get("")
@describe_route({200: list[AlertResponse]}, query=AlertQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def list_alerts() -> Response:
    """List the active alerts.

    The alert that causes the earliest outage comes first. A token sees the alerts that concern its certificates.
    """
    viewer = await require_viewer()
    query = parse_query(AlertQuery)
    words = parse_search_terms(query.q)

    async def list_matches() -> list[AlertResponse]:
        return [
            alert
            async for alert in CooperativeIterator(_build_alert_responses(viewer, await _collect_alerts(viewer)))
            if query.severity in {"", alert.severity} and matches_search_terms(words, _build_search_text(alert))
        ]

    return await paginate_as_json(list_matches, _get_sort_key)


@routes.get("/<id>")
@describe_route({200: AlertResponse}, security=ANY_CALLER, problems=(401, 403, 404, 503))
async def get_alert(id: str) -> Response:
    """Show an active alert."""
    viewer = await require_viewer()
    return json_response(await _find_alert(viewer, await _collect_alerts(viewer), id))


@routes.post("/<id>/retry")
@describe_route({202: CertificateCountResponse}, security=ANY_CALLER, problems=_ACTION_PROBLEMS)
@runs_on_leader("certificate.renew")
async def retry_alert(id: str) -> Response:
    """Retry the failed renewals and requests of an alert.

    Use this after you have fixed the cause. The orders continue after the response. A token needs the scope `update`,
    and also `create` to repeat a request for a new certificate.
    """
    viewer = await require_viewer()
    group = await _find_group_for_action(viewer, id, Scope.UPDATE)
    if not group.retryable_cases:
        raise _build_unavailable_action_error(id)
    return json_response(
        CertificateCountResponse(certificates=await retry_failed_certificates(viewer, group.cases)), 202
    )


@routes.post("/<id>/dismiss")
@describe_route({200: CertificateCountResponse}, security=ANY_CALLER, problems=_ACTION_PROBLEMS)
@runs_on_leader("certificate.dismiss")
async def dismiss_alert(id: str) -> Response:
    """Dismiss the failed requests of an alert.

    Only requests that have left no certificate can be dismissed. A token needs the scope `create`.
    """
    viewer = await require_viewer()
    group = await _find_group_for_action(viewer, id, Scope.CREATE)
    if all(case.has_certificate for case in group.cases):
        raise _build_unavailable_action_error(id)
    return json_response(CertificateCountResponse(certificates=await dismiss_failed_requests(viewer, group.cases)))


def _build_alert_responses(viewer: Viewer, visible: VisibleAlerts) -> Iterator[AlertResponse]:
    for alert in visible.alerts:
        yield _convert_alert(viewer, alert)
    for group in visible.groups:
        yield _convert_group(viewer, group, find_group_outage_time(group, visible.forecast))


def _get_sort_key(alert: AlertResponse) -> SortKey:
    """Order alerts by when they cause an outage, then by severity, then by age."""
    return alert.outage_at is None, alert.outage_at or "", _SEVERITY_RANKS[alert.severity], alert.since or "", alert.id


def _split_detail_and_remedy(alert: Alert) -> tuple[str, str]:
    """Return an alert's text without the runbook's advice, and that advice, which is empty if the text has none."""
    entry = find_runbook_entry(alert.runbook_key)
    for advice in (entry.alert_advice, entry.user_advice, entry.advice) if entry else ():
        if advice and alert.detail.endswith(advice):
            return alert.detail.removesuffix(advice).strip(), advice
    return alert.detail, ""


async def _collect_alerts(viewer: Viewer) -> VisibleAlerts:
    overview = await build_overview_for_grouping(viewer)
    return await collect_visible_alerts(viewer, overview)


async def _find_alert(viewer: Viewer, visible: VisibleAlerts, alert_id: str) -> AlertResponse:
    async for alert in CooperativeIterator(visible.alerts):
        if _compute_id(alert.key) == alert_id:
            return _convert_alert(viewer, alert)
    async for group in CooperativeIterator(visible.groups):
        if _compute_group_id(group) == alert_id:
            return _convert_group(viewer, group, find_group_outage_time(group, visible.forecast))
    raise NotFound(f"there is no active alert '{alert_id[:40]}': GET /api/v1/alerts lists the current alerts")


async def _find_group_for_action(viewer: Viewer, alert_id: str, scope: Scope) -> CertificateProblemGroup:
    """Return the failing certificates of an alert. Raises NotFound, MissingScope, and Conflict for other alerts."""
    visible = await _collect_alerts(viewer)
    for group in visible.groups:
        if _compute_group_id(group) == alert_id:
            audit_and_require_scope(viewer, group.first.id, scope)
            return group
    alert = await _find_alert(viewer, visible, alert_id)
    raise _build_unavailable_action_error(alert.id)


def _build_unavailable_action_error(alert_id: str) -> Conflict:
    return Conflict(
        f"the alert '{alert_id}' does not offer this action: GET /api/v1/alerts/{alert_id} shows its remedy and actions"
    )


def _compute_id(*parts: str) -> str:
    return hashlib.blake2b("\0".join(parts).encode(errors="replace"), digest_size=_ID_BYTES).hexdigest()


def _compute_group_id(group: CertificateProblemGroup) -> str:
    return _compute_id("certificates", *group.first.cause)


def _format_ui_path(page: str) -> str:
    return f"/ui/{page}" if page else ""


def _build_search_text(alert: AlertResponse) -> str:
    certificate_ids = (certificate.id for certificate in alert.certificates)
    return normalize_for_search(" ".join((alert.title, alert.detail, *certificate_ids)))


def _convert_alert(viewer: Viewer, alert: Alert) -> AlertResponse:
    detail, remedy = _split_detail_and_remedy(alert)
    actions = []
    if alert.deleted:
        deleted = CertificateId.from_key(alert.deleted)
        if viewer.can_change_certificate(Scope.DELETE, deleted):
            actions.append(_build_certificate_action("restore", "Restore", deleted))
    return AlertResponse(
        id=_compute_id(alert.key),
        severity=SEVERITY_LEVELS[alert.severity],
        title=alert.title,
        detail=detail,
        remedy=remedy,
        since=format_optional_time(alert.since),
        until=format_optional_time(alert.until),
        outage_at=format_optional_time(alert.by),
        next_attempt_at=None,
        certificate_count=0,
        certificates=[],
        page=_format_ui_path(alert.page),
        runbook=_format_ui_path(alert.runbook_link),
        actions=actions,
    )


def _convert_group(viewer: Viewer, group: CertificateProblemGroup, outage_at: datetime | None) -> AlertResponse:
    condition = group.condition
    names = format_truncated_name_list(case.title for case in group.cases)
    return AlertResponse(
        id=_compute_group_id(group),
        severity=SEVERITY_LEVELS[condition.severity],
        title=f"{get_condition_label(condition.code)}: {names}",
        detail=condition.sentence,
        remedy=condition.advice,
        since=None,
        until=None,
        outage_at=format_optional_time(outage_at),
        next_attempt_at=format_optional_time(group.next_try),
        certificate_count=group.count,
        certificates=[build_certificate_reference(case.id) for case in group.cases[:_MAX_LISTED_CERTIFICATES]],
        page=_format_ui_path(build_group_page_url(group)),
        runbook=_format_ui_path(condition.runbook_link),
        actions=list(_iter_group_actions(viewer, group)),
    )


def _iter_group_actions(viewer: Viewer, group: CertificateProblemGroup) -> Iterator[AlertAction]:
    first = group.first
    path = f"{routes.url_prefix}/{_compute_group_id(group)}"
    if viewer.can_change_certificate(Scope.UPDATE, first.id):
        if group.count == 1 and can_be_fixed_by_renewal(first):
            yield _build_certificate_action("renew", "Renew now", first.id)
        elif group.retryable_cases:
            yield AlertAction(name="retry", label="Retry now", method="POST", path=f"{path}/retry", body=None)
    if any(not case.has_certificate and viewer.can_change_certificate(Scope.CREATE, case.id) for case in group.cases):
        yield AlertAction(name="dismiss", label="Dismiss", method="POST", path=f"{path}/dismiss", body=None)


def _build_certificate_action(
    name: Literal["renew", "restore"], label: str, certificate_id: CertificateId
) -> AlertAction:
    return AlertAction(
        name=name,
        label=label,
        method="POST",
        path=f"/api/v1/certificate/{name}?{urlencode({'owner': certificate_id.owner})}",
        body={"issuer": certificate_id.issuer, "domain": certificate_id.domain, "name": certificate_id.name},
    )
