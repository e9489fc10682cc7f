"""`/api/v1/alerts`: the active alerts with their remedies, and the actions that they offer."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, Literal
from urllib.parse import urlencode

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import Conflict
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.active_alert import MAX_LISTED_CONSEQUENCES, ActiveAlert
from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.explanation import explain_alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.problem import FixStep
from acme_manager.domain.alerts.silence import Silence
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import matches_search_terms, parse_search_terms
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.alerts import (
    can_dismiss,
    collect_all_visible_alerts,
    compute_alert_id,
    dismiss_failed_requests,
    dismiss_follow_up_with_audit,
    find_certificate_to_restore,
    find_issuer_to_leave,
    find_permitted_steps,
    find_visible_alert,
    is_follow_up,
    is_outage_confirmed,
)
from acme_manager.server.actions.certificates.details import audit_and_require_scope
from acme_manager.server.actions.retries import RetryResult, retry_failed_certificates
from acme_manager.server.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateCountResponse,
    CertificateReference,
    SeverityLevel,
    build_certificate_reference,
    format_optional_time,
)
from acme_manager.server.actions.silences import (
    find_silences_by_alert_id,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.query import SearchParameter, describe_choices, parse_query
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCaseGroup
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import get_certificate_group

routes = Blueprint("alerts", __name__, url_prefix="/api/v1/alerts")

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


class AlertConsequence(msgspec.Struct, frozen=True, kw_only=True):
    """`count` similar problems that follow from the cause of an alert."""

    title: str
    severity: SeverityLevel
    outage_at: str | None
    page: str
    count: int


class AlertResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An active alert: one cause, with the problems that follow from it. Times are in RFC 3339.

    - `id`: stays the same for as long as the alert has the same cause.
    - `cause`, `error`: `detail` in plain words, and the raw error if `cause` leaves it out.
    - `remedy`, `steps`: the recommended action, as a text and as data; empty if `detail` contains it.
    - `until`: when the alert ends automatically.
    - `outage_at`: when TLS clients will see an error unless the cause is fixed.
    - `outage_confirmed`: the outage has begun, and a host or a probe reports that the certificate is in use.
    - `silenced_until`: when the alert's silence expires.
    - `move_from_issuer`: the failing issuer, if the caller can fix the alert with POST `/api/v1/operations/move`.
    - `certificates`: the first 100 of the `certificate_count` failing certificates and requests.
    - `page`, `runbook`: the paths of the related page of the web UI, and of the troubleshooting guide.
    - `actions`: the actions that the caller may take.
    - `consequences`: the first 10 of `consequence_count`. `severity`, `outage_at` and `certificates` include them all.
    - `who_can_fix`: set if the caller may not see the cause. The alert then describes a consequence.
    """

    id: str
    severity: SeverityLevel
    title: str
    detail: str
    cause: str
    error: str
    remedy: str
    steps: Steps
    since: str | None
    until: str | None
    outage_at: str | None
    next_attempt_at: str | None
    certificate_count: int
    certificates: list[CertificateReference]
    page: str
    runbook: str
    actions: list[AlertAction]
    outage_confirmed: bool = False
    silenced_until: str | None = None
    move_from_issuer: str = ""
    consequences: list[AlertConsequence] = []
    consequence_count: int = 0
    who_can_fix: str = ""


class AlertQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/alerts`."""

    q: SearchParameter = ""
    severity: Annotated[str, describe_choices("Only alerts with this severity", SeverityLevel)] = ""


@routes.get("")
@describe_route({200: list[AlertResponse]}, query=AlertQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def list_alerts() -> Response:
    """List the active alerts.

    Confirmed outages come first, then the earliest outage. A token sees the alerts that concern its certificates.
    """
    viewer = await require_viewer()
    query = parse_query(AlertQuery)
    words = parse_search_terms(query.q)

    async def list_matches() -> list[AlertResponse]:
        visible = await collect_all_visible_alerts(viewer)
        silences = await find_silences_by_alert_id(viewer, visible)
        responses = [
            await _build_response(viewer, alert, visible.forecast, silences)
            async for alert in CooperativeIterator(visible.alerts)
        ]
        return [
            alert
            async for alert in CooperativeIterator(responses)
            if query.severity in {"", alert.severity} and matches_search_terms(words, _build_search_text(alert))
        ]

    return await paginate_as_json(list_matches, _get_sort_key)


@routes.get("/<id>")
@describe_route({200: AlertResponse}, security=ANY_CALLER, problems=(401, 403, 404, 503))
async def get_alert(id: str) -> Response:
    """Show an active alert."""
    viewer = await require_viewer()
    visible = await collect_all_visible_alerts(viewer)
    alert = await find_visible_alert(visible, id)
    silences = await find_silences_by_alert_id(viewer, visible)
    return json_response(await _build_response(viewer, alert, visible.forecast, silences))


@routes.post("/<id>/retry")
@describe_route({202: RetryResult}, security=ANY_CALLER, problems=_ACTION_PROBLEMS)
@runs_on_leader("certificate.renew")
async def retry_alert(id: str) -> Response:
    """Retry the failed renewals and requests of an alert.

    Use this after you have fixed the cause. The orders continue after the response. A token needs the scope `update`,
    and also `create` to repeat a request for a new certificate. A failed edit can't be repeated: check `skipped`.
    """
    viewer = await require_viewer()
    alert = await find_visible_alert(await collect_all_visible_alerts(viewer), id)
    group = _find_group_for_action(viewer, alert, Scope.UPDATE)
    if not group.retryable_cases:
        raise _build_unavailable_action_error(id)
    return json_response(await retry_failed_certificates(viewer, group.cases), 202)


@routes.post("/<id>/dismiss")
@describe_route({200: CertificateCountResponse}, security=ANY_CALLER, problems=_ACTION_PROBLEMS)
@runs_on_leader("certificate.dismiss")
async def dismiss_alert(id: str) -> Response:
    """Dismiss the failed requests of an alert, or an alert about a past event.

    Applies to failed edits, and to requests that have left no certificate. A token needs the scope `create`.
    Only administrators can dismiss an alert about a past event, such as a leaked key. `certificates` is then 0.
    """
    viewer = await require_viewer()
    alert = await find_visible_alert(await collect_all_visible_alerts(viewer), id)
    if is_follow_up(alert):
        await dismiss_follow_up_with_audit(viewer, alert)
        return json_response(CertificateCountResponse(certificates=0))
    group = _find_group_for_action(viewer, alert, Scope.CREATE)
    if not any(can_dismiss(viewer, case) for case in group.cases):
        raise _build_unavailable_action_error(id)
    return json_response(CertificateCountResponse(certificates=await dismiss_failed_requests(viewer, group.cases)))


def _get_sort_key(alert: AlertResponse) -> SortKey:
    """Put confirmed outages first. Then order alerts by when they cause an outage, by severity, and by age."""
    outage = not alert.outage_confirmed, alert.outage_at is None, alert.outage_at or ""
    return *outage, _SEVERITY_RANKS[alert.severity], alert.since or "", alert.id


def _find_group_for_action(viewer: Viewer, alert: ActiveAlert, scope: Scope) -> CertificateCaseGroup:
    """Return the failing certificates of an alert. Raises MissingScope, and Conflict for other alerts."""
    group = get_certificate_group(alert.problems)
    if group is None:
        raise _build_unavailable_action_error(compute_alert_id(alert))
    audit_and_require_scope(viewer, group.first.id, scope)
    return group


def _build_unavailable_action_error(alert_id: str) -> Conflict:
    return Conflict(
        f"the alert '{alert_id}' does not offer this action: to see its fix, run 'acme-manager alert show {alert_id}'"
    )


def _format_ui_path(page: str) -> str:
    return f"/ui/{page}" if page else ""


def _build_search_text(alert: AlertResponse) -> str:
    certificate_ids = (certificate.id for certificate in alert.certificates)
    consequence_titles = (consequence.title for consequence in alert.consequences)
    return normalize_for_search(" ".join((alert.title, alert.detail, *certificate_ids, *consequence_titles)))


async def _build_response(
    viewer: Viewer, alert: ActiveAlert, forecast: OutageForecast, silences: Mapping[str, Silence]
) -> AlertResponse:
    alert_id = compute_alert_id(alert)
    summary = alert.summary
    root_group = get_certificate_group(alert.roots)
    explanation = explain_alert(summary)
    detail = root_group.condition.sentence if root_group else explanation.error or explanation.cause
    affected = get_certificate_group(alert.problems)
    cases = affected.cases if affected else ()
    actions = list(_iter_group_actions(viewer, alert, affected)) if affected else []
    if viewer.admin and is_follow_up(alert):
        actions.append(_build_dismiss_action(alert))
    deleted = find_certificate_to_restore(viewer, summary)
    if deleted is not None:
        actions.append(_build_certificate_action("restore", "Restore", deleted))
    silence = silences.get(alert_id)
    return AlertResponse(
        id=alert_id,
        severity=SEVERITY_LEVELS[alert.severity],
        title=summary.title,
        detail=detail,
        cause=explanation.cause,
        error=explanation.error,
        remedy=explanation.advice,
        steps=explanation.steps,
        since=format_optional_time(summary.since),
        until=format_optional_time(summary.until),
        outage_at=format_optional_time(alert.outage_at),
        next_attempt_at=format_optional_time(affected.next_try if affected else None),
        certificate_count=len(cases),
        certificates=[build_certificate_reference(case.id) for case in cases[:_MAX_LISTED_CERTIFICATES]],
        page=_format_ui_path(summary.page),
        runbook=_format_ui_path(summary.runbook_link),
        actions=actions,
        outage_confirmed=is_outage_confirmed(alert, forecast),
        silenced_until=format_optional_time(silence.expires_at if silence else None),
        move_from_issuer=await find_issuer_to_leave(viewer, alert),
        consequences=list(map(_convert_consequence, alert.consequences[:MAX_LISTED_CONSEQUENCES])),
        consequence_count=len(alert.consequences),
        who_can_fix=alert.who_can_fix,
    )


def _convert_consequence(consequence: ActiveAlert) -> AlertConsequence:
    return AlertConsequence(
        title=consequence.summary.title,
        severity=SEVERITY_LEVELS[consequence.severity],
        outage_at=format_optional_time(consequence.outage_at),
        page=_format_ui_path(consequence.summary.page),
        count=len(consequence.roots),
    )


def _iter_group_actions(viewer: Viewer, alert: ActiveAlert, group: CertificateCaseGroup) -> Iterator[AlertAction]:
    path = f"{routes.url_prefix}/{compute_alert_id(alert)}"
    steps = find_permitted_steps(viewer, alert, group).unblocked  # a script would repeat an order that fails
    if FixStep.RENEW in steps:
        yield _build_certificate_action("renew", "Renew now", group.first.id)
    elif FixStep.RETRY_ALL in steps:
        yield AlertAction(name="retry", label="Retry now", method="POST", path=f"{path}/retry", body=None)
    if FixStep.DISMISS in steps:
        yield _build_dismiss_action(alert)


def _build_dismiss_action(alert: ActiveAlert) -> AlertAction:
    path = f"{routes.url_prefix}/{compute_alert_id(alert)}/dismiss"
    return AlertAction(name="dismiss", label="Dismiss", method="POST", path=path, body=None)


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
