"""`/ui/`: the Overview page, with the overall status, key figures, alerts, expiries and running orders."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.util.paging import Page, PageRequest
from acme_manager.domain.access.approval import ApprovalStatus
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.health import HealthLevel, HealthTotals
from acme_manager.domain.health.reasons import FAILED_RENEWAL_CODES
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import (
    FirstPredictedOutage,
    VisibleAlerts,
    collect_all_visible_alerts,
    collect_visible_alerts,
    compute_overall_severity,
    dismiss_failed_requests,
    dismiss_follow_up_with_audit,
    explain_first_outage,
    find_visible_alert,
    is_about_certificates,
    list_unfinished_operations,
    remember_alert_count,
)
from acme_manager.server.actions.certificates.deployments import DeploymentRow, query_deployments
from acme_manager.server.actions.certificates.details import audit_and_require_scope
from acme_manager.server.actions.cluster import ClusterStatusView
from acme_manager.server.actions.get_started import (
    build_setup_checklist,
    change_checklist_steps_with_audit,
    has_user_certificates,
)
from acme_manager.server.actions.retries import retry_failed_certificates
from acme_manager.server.actions.silences import (
    can_manage_silences,
    list_visible_silences,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.hosts.status.evaluator import HostState
from acme_manager.server.services.installation_size import LARGE_FROM_CERTIFICATES
from acme_manager.server.services.limits.ca_budgets import IssuerBudget
from acme_manager.server.services.monitoring.alerts.grouping import (
    CertificateCase,
)
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import get_certificate_group
from acme_manager.server.services.monitoring.catalogue.views import (
    CatalogueEntry,
    CatalogueQuery,
    DashboardOverview,
    IssuanceAttemptEntry,
)
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.alerts import MAX_LISTED_GROUPS, build_alert_rows
from acme_manager.server.web.certificates.form_helpers import parse_certificate_id
from acme_manager.server.web.certificates.order_history import build_issuance_progress_steps
from acme_manager.server.web.overview.expiry_chart import ExpiryChart
from acme_manager.server.web.overview.heatmap import MAX_HEATMAP_DAYS_AHEAD, HeatmapLayout
from acme_manager.server.web.rendering.features import get_features_in_use
from acme_manager.server.web.rendering.filters import format_count
from acme_manager.server.web.rendering.forms import Form, form_handler
from acme_manager.server.web.rendering.menu import count_pending_acme_clients, count_pending_approvals
from acme_manager.server.web.rendering.page import get_browser_time_zone, redirect_to, render_page, wants_json

_MAX_PLACES_PER_ROW = 2

routes = Blueprint("ui_home", __name__, url_prefix="/ui")

_MAX_LISTED_ORDERS = 5
_LOW_RATE_LIMIT_FRACTION = 0.2  # a rate limit is shown once no more than this remains


class KeyFigure(msgspec.Struct, frozen=True):
    """A number at the top of the page. `link` leads to the items that it counts."""

    value: int
    label: str
    link: str
    severity: Severity
    detail: str


@attrs.frozen
class CertificateRow:
    """A certificate of a small installation, with the places where the certificate runs."""

    entry: CatalogueEntry
    deployments: Page[DeploymentRow]


@routes.get("")
async def redirect_to_trailing_slash() -> Response:
    """Redirect `/ui` to `/ui/`, because all links on the pages are relative."""
    return redirect_to("ui/")


@routes.get("/")
async def show_overview_page() -> Response:
    """Show the Overview page, or return its data as JSON."""
    viewer = await get_current_viewer()
    services = current_services()
    zone = get_browser_time_zone()
    overview = await services.monitoring.catalogue.certificates.build_overview(viewer.read_access, zone=zone)
    visible = await collect_visible_alerts(viewer, overview)
    outage = await explain_first_outage(viewer, visible)
    if wants_json():
        return json_response(await _build_overview_json(viewer, overview, visible, outage))
    is_large = get_features_in_use().many_certificates
    expiry = await services.monitoring.catalogue.certificates.summarize_expiry(viewer.read_access, zone)
    return await render_page(
        "home.html",
        viewer,
        overview=overview,
        checklist=await build_setup_checklist() if viewer.admin else None,
        is_empty=_awaits_first_certificate(viewer, overview),
        severity=compute_overall_severity(visible),
        outage_count=visible.health.count(HealthLevel.OUTAGE),
        risk_count=visible.health.count(HealthLevel.AT_RISK),
        deployment_summary=_summarize_deployment_status(overview),
        outage=outage,
        failing_sites=format_truncated_name_list(outage.names) if outage else "",
        key_figures=await _build_key_figures(viewer, overview, visible) if is_large else (),
        certificate_rows=() if is_large else await _list_certificate_rows(viewer),
        listed_alerts=remember_alert_count(viewer, visible),
        alert_rows=await build_alert_rows(viewer, visible),
        unlisted_alert_count=max(0, sum(map(is_about_certificates, visible.alerts)) - MAX_LISTED_GROUPS),
        silences=[(silence, can_manage_silences(viewer, silence.owner)) for silence in list_visible_silences(viewer)],
        remaining={} if viewer.public else await services.features.discovery.count_remaining(viewer.read_access),
        expiry=expiry,
        chart=ExpiryChart(expiry),
        next_renewal=next((entry.plan.due for entry in overview.following if entry.plan is not None), None),
        orders=[(order, _describe_current_step(order)) for order in overview.running[:_MAX_LISTED_ORDERS]],
        operations=await list_unfinished_operations(viewer),
        low_budgets={name: budget for name, budget in visible.budgets.items() if _is_running_low(budget)},
        cluster=ClusterStatusView(),
        storage_error=services.health.checker.storage_error,
        has_receivers=bool(services.monitoring.notifier.receivers),
        has_paused_receivers=bool(services.monitoring.notifier.paused_names),
        lacks_receivers=viewer.is_admin_or_auditor and not services.monitoring.notifier.has_receiver_for_all_alerts,
        hidden_personal_count=_count_hidden_personal_certificates(viewer),
    )


@form_handler(routes, "get-started", "checklist.change", admin=True)
async def submit_change_checklist_steps(_viewer: Viewer, form: Form) -> Response:
    """Dismiss steps of the Get started checklist, or show them again."""
    await change_checklist_steps_with_audit(form.get_words("steps"), is_dismissed=not form.is_checked("restore"))
    return redirect_to("./")


def _awaits_first_certificate(viewer: Viewer, overview: DashboardOverview) -> bool:
    """Return True if the viewer sees no requests, and no certificates other than the server's own."""
    if overview.requests or overview.running:
        return False
    if not viewer.sees_all:
        return not overview.total
    return not has_user_certificates()


async def _list_certificate_rows(viewer: Viewer) -> Sequence[CertificateRow]:
    """Return all certificates of a small installation, sorted by name so that each row keeps its place."""
    services = current_services()
    query = CatalogueQuery(sort="domain", limit=LARGE_FROM_CERTIFICATES)
    page = await services.monitoring.catalogue.certificates.query_page(viewer.read_access, query)
    places = PageRequest(limit=_MAX_PLACES_PER_ROW)
    return [CertificateRow(entry, await query_deployments(viewer, entry, places)) for entry in page.rows]


async def _build_key_figures(
    viewer: Viewer, overview: DashboardOverview, visible: VisibleAlerts
) -> Sequence[KeyFigure]:
    risk_severity = visible.forecast.rate_outage_time(visible.forecast.next_start)
    return [
        _build_health_figure(visible.health, HealthLevel.OUTAGE, Severity.BAD, "no known TLS errors"),
        _build_health_figure(visible.health, HealthLevel.AT_RISK, risk_severity, "no known risks"),
        KeyFigure(
            overview.failed_renewal_count,
            "Failed renewals",
            build_page_url("certificates", reason=",".join(FAILED_RENEWAL_CODES)),
            HealthLevel.AT_RISK.severity,
            "including overdue renewals",
        ),
        await _build_approval_or_host_figure(viewer),
    ]


def _build_health_figure(totals: HealthTotals, level: HealthLevel, severity: Severity, empty_detail: str) -> KeyFigure:
    parts = [format_count(counts[level], kind.label) for kind, counts in totals.by_kind.items() if counts[level]]
    link = build_page_url("health", level=level)
    return KeyFigure(totals.count(level), level.label, link, severity, ", ".join(parts) or empty_detail)


async def _build_approval_or_host_figure(viewer: Viewer) -> KeyFigure:
    services = current_services()
    if count_pending_acme_clients(viewer) or (viewer.has_scope(Scope.READ) and services.features.approvals.is_in_use()):
        return await _build_approval_figure(viewer)
    totals = await services.hosts.catalogue.count_hosts(viewer.read_access)
    return KeyFigure(
        totals.by_state[HostState.ATTENTION],
        "Hosts with problems",
        build_page_url("hosts", status=HostState.ATTENTION),
        Severity.WARN,
        f"out of {totals.total:,}; {totals.by_state[HostState.OFFLINE]:,} offline",
    )


async def _build_approval_figure(viewer: Viewer) -> KeyFigure:
    request_count = await count_pending_approvals(viewer)
    client_count = count_pending_acme_clients(viewer)
    link = build_page_url("approvals", status=ApprovalStatus.PENDING)
    detail = "for protected names"
    if client_count:
        detail = format_count(client_count, "ACME client")
        if request_count:
            detail = f"{format_count(request_count, 'protected name')}, {detail}"
        else:
            link = "acme-clients"
    return KeyFigure(request_count + client_count, "Pending approval", link, Severity.WARN, detail)


def _describe_current_step(order: IssuanceAttemptEntry) -> str:
    """Return how far an order is, such as `Step 3 of 6`."""
    steps = build_issuance_progress_steps(order.attempt.outcome, dict(order.attempt.steps))
    current = next((number for number, step in enumerate(steps, 1) if step["state"] == "now"), len(steps))
    return f"Step {current} of {len(steps)}"


def _is_running_low(budget: IssuerBudget) -> bool:
    return bool(budget.pauses) or any(level.left <= level.count * _LOW_RATE_LIMIT_FRACTION for level in budget.levels)


def _count_hidden_personal_certificates(viewer: Viewer) -> int:
    """Count the certificates that an SSO user requested under their own name, before they acted for a team."""
    oidc = current_services().settings.config.ui.oidc
    if not oidc or not oidc.own_username_scope or viewer.owner in {"", viewer.name}:
        return 0
    return current_services().certificates.actions.count_for_owner(viewer.name)


def _summarize_deployment_status(overview: DashboardOverview) -> str:
    """Return a sentence that counts the certificates by their verified deployment state."""
    verified_count = overview.seen
    if verified_count == overview.total > 1:
        return f"All {verified_count:,} certificates are deployed"
    phrases = (
        (ConditionCode.FINE, "certificate is deployed", "certificates are deployed"),
        (ConditionCode.ARRIVING, "certificate is being deployed", "certificates are being deployed"),
        (ConditionCode.ISSUED, "certificate is new, and on no host", "certificates are new, and on no host"),
        (
            ConditionCode.UNSEEN,
            "certificate is valid, but not seen in use",
            "certificates are valid, but not seen in use",
        ),
        (ConditionCode.PAUSED, "renewal is paused", "renewals are paused"),
    )
    summary = "; ".join(
        format_count(overview.counts[code], singular, plural)
        for code, singular, plural in phrases
        if overview.counts[code]
    )
    return summary or format_count(overview.total, "certificate")


@form_handler(routes, "certificates-retry", "certificate.renew")
async def submit_retry_failed_certificates(viewer: Viewer, form: Form) -> Response:
    """Retry all renewals and first requests that failed for the same reason as the form's certificate."""
    audit_and_require_scope(viewer, parse_certificate_id(form.sent), Scope.UPDATE)
    cases = await _find_cases_with_same_cause(viewer, parse_certificate_id(form.sent))
    result = await retry_failed_certificates(viewer, cases)
    if result.skipped:
        return await render_page("retry_result.html", viewer, result=result)
    return redirect_to("./", flash="retrying")


@form_handler(routes, "certificates-dismiss", "certificate.dismiss")
async def submit_dismiss_failed_requests(viewer: Viewer, form: Form) -> Response:
    """Dismiss all failed requests, or manually removed certificates, in the group of the form's certificate."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.CREATE)
    await dismiss_failed_requests(viewer, await _find_cases_with_same_cause(viewer, certificate_id))
    return redirect_to("./", flash="dismissed")


@form_handler(routes, "alert-dismiss", "problem.dismiss", admin=True)
async def submit_dismiss_follow_up(viewer: Viewer, form: Form) -> Response:
    """Dismiss an alert about a past event."""
    alert = await find_visible_alert(await collect_all_visible_alerts(viewer), form["id"])
    await dismiss_follow_up_with_audit(viewer, alert)
    return redirect_to("./", flash="dismissed-alert")


async def _find_cases_with_same_cause(viewer: Viewer, certificate_id: CertificateId) -> Sequence[CertificateCase]:
    """Return all cases of the alert that covers a certificate or failed request."""
    visible = await collect_all_visible_alerts(viewer)
    groups = filter(None, (get_certificate_group(alert.problems) for alert in visible.alerts))
    return next((group.cases for group in groups if any(case.id == certificate_id for case in group.cases)), ())


async def _build_overview_json(
    viewer: Viewer, overview: DashboardOverview, visible: VisibleAlerts, outage: FirstPredictedOutage | None
) -> dict[str, Any]:
    return {
        "in_order": visible.is_ok,
        "at": overview.at,
        "total": overview.total,
        "seen": overview.seen,
        "counts": overview.counts,
        "outage": vars(outage) if outage else None,
        "troubles": [alert.summary for alert in visible.alerts if not is_about_certificates(alert)],
        "wrong_total": overview.problem_count,
        "wrong": [
            {"certificates": [case.id for case in group.cases], "condition": group.condition}
            for group in visible.list_certificate_groups()
        ],
        "fleet": HeatmapLayout(overview.total),
        "ahead": MAX_HEATMAP_DAYS_AHEAD,
        "upcoming": [
            {
                "certificate": upcoming.id,
                "condition": upcoming.condition,
                "renewal": upcoming.plan,
                "life": upcoming.timeline,
            }
            for upcoming in overview.following
            if upcoming.timeline is not None
        ],
        "days": overview.days,
        "cluster": vars(ClusterStatusView()),
        "passes": current_services().activity.worker_runs.latest_runs() if viewer.sees_all else (),
        "budgets": visible.budgets,
        "running": [{"certificate": work.id, "attempt": work.attempt} for work in overview.running],
        "operations": [
            {
                "id": operation.id,
                "kind": operation.kind,
                "state": operation.state,
                "total": progress.total,
                "left": progress.left,
            }
            for operation, progress in await list_unfinished_operations(viewer)
        ],
    }
