"""`/ui/`: the Overview page, with alerts, upcoming renewals, the cluster's health and running orders."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import takewhile
from typing import Any

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.acme_server.api import get_accounts_awaiting_approval
from acme_manager.api.request import build_audit_sender_fields, current_request, current_services
from acme_manager.domain.alerts import Alert
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.condition import ConditionCode
from acme_manager.domain.forecast import NEVER, OutageForecast, PredictedOutage
from acme_manager.domain.severity import Severity
from acme_manager.domain.token import Scope
from acme_manager.errors import AcmeManagerError, CertificateExists, CertificateNotFound, NotFound, OperationInProgress
from acme_manager.services.access.approval_alerts import build_approval_alerts
from acme_manager.services.activity.attempts import FAILED, REMOVED
from acme_manager.services.alerts.grouping import (
    CertificateProblem,
    CertificateProblemGroup,
    compute_host_alerts,
    discovered_certificate_alerts,
    group_overview_problems,
    worst_severity,
)
from acme_manager.services.alerts.system import compute_system_alerts
from acme_manager.services.alerts.unrestricted_cas import unrestricted_ca_alerts
from acme_manager.services.catalogue.views import DashboardOverview, RenewalCalendarDay
from acme_manager.services.limits.budgets import report_issuer_budgets
from acme_manager.util.concurrency import map_concurrently
from acme_manager.web.approvals import list_visible_approval_requests
from acme_manager.web.certificate import build_issuance_progress_steps
from acme_manager.web.certificate_changes import (
    audit_and_require_scope,
    build_form_from_last_attempt,
    build_retry_request_url,
    parse_certificate_form,
    parse_certificate_id,
)
from acme_manager.web.cluster import ClusterStatusView
from acme_manager.web.filters import CONDITION_BADGES, count_conditions_by_label, format_count, parse_timestamp
from acme_manager.web.forms import Form, form_handler
from acme_manager.web.insights import MAX_HEATMAP_DAYS_AHEAD, HeatmapLayout
from acme_manager.web.page import get_browser_time_zone, redirect_to, render_page_or_json
from acme_manager.web.viewer import Viewer, get_current_viewer

routes = Blueprint("ui_home", __name__, url_prefix="/ui")

_MAX_PROBLEM_GROUPS = 8
_MAX_UPCOMING_RENEWALS = 12
_MAX_RUNNING_ORDERS = 8
_MAX_LOW_RATE_LIMITS = 3
_MAX_GROUPED_CERTIFICATES = 10_000  # failing certificates that are searched for a common cause
_LOW_RATE_LIMIT_FRACTION = 0.2  # a rate limit is shown once no more than this remains
_HISTOGRAM_DAYS = 30


@routes.get("")
async def redirect_to_trailing_slash() -> Response:
    """Redirect `/ui` to `/ui/`, because all links on the pages are relative."""
    return redirect_to("ui/")


@routes.get("/")
async def show_overview_page() -> Response:
    """Show the Overview page."""
    viewer = await get_current_viewer()
    app_services = current_services()
    overview = await app_services.catalogue.build_overview(
        viewer.read_access, upcoming_count=_MAX_UPCOMING_RENEWALS, days=_HISTOGRAM_DAYS, zone=get_browser_time_zone()
    )
    budgets = report_issuer_budgets(app_services.budgets)
    if not viewer.sees_all:  # the names may be other owners' domains
        budgets = {name: budget.without_names() for name, budget in budgets.items()}
    forecast = await app_services.forecasts.forecast_visible_certificates(viewer.read_access)
    alerts = compute_system_alerts(
        app_services.surroundings, budgets, sees_all=viewer.sees_all, is_admin=viewer.oversees
    )
    first_outage = forecast.first
    alert_keys = {alert.key for alert in alerts}  # the server's own certificates already have system alerts
    groups = [
        group
        for group in group_overview_problems(overview)
        if not (group.of_server and f"certificate {group.first.domain}" in alert_keys)
    ]
    alerts = [replace(alert, by=forecast.find_first_outage_time([alert.key])) for alert in alerts]
    alerts += app_services.shared_names.list_alerts(
        lambda key: app_services.certificates.is_visible(viewer.read_access, key)
    )
    alerts += app_services.tlsa.build_mismatch_alerts(viewer.read_access.covers)
    owner_filter = None if viewer.sees_all else viewer.owner.__eq__
    alerts += [
        replace(alert, until=None)
        for alert in discovered_certificate_alerts(app_services.discovery.get_notifications(owner_filter), overview.at)
    ]
    alerts += build_approval_alerts(
        app_services.approvals, list_visible_approval_requests(viewer), owner_filter, overview.at
    )
    if viewer.oversees:
        alerts += unrestricted_ca_alerts(app_services.alerts.deps)
    with suppress(NotFound):  # there is no ACME server
        pending_count = len(get_accounts_awaiting_approval()) if viewer.oversees else 0
        if pending_count:
            title = format_count(pending_count, "ACME client is pending approval", "ACME clients are pending approval")
            alerts.append(
                Alert(key="ACME clients", tone=Severity.WARN, title=title, page="acme-clients", action="View")
            )
    alerts += compute_host_alerts(await app_services.hosts.list_hosts_needing_attention(viewer.read_access), forecast)
    operations = app_services.operations.list_operations() if viewer.sees_all else ()
    oidc = app_services.settings.config.ui.oidc
    may_own_personal_certificates = bool(oidc and oidc.own_username_scope) and viewer.owner not in {"", viewer.name}
    deployment_severity = Severity.GOOD if overview.seen == overview.total else Severity.QUIET
    context: dict[str, Any] = {
        "overview": overview,
        "needs": len(groups) + len(alerts),
        "tone": worst_severity(
            [deployment_severity, *(group.condition.tone for group in groups), *(alert.tone for alert in alerts)]
        ),
        "basis": _summarize_deployment_status(overview),
        "id_of": CertificateId.from_key,
        "states": count_conditions_by_label(overview.counts),
        "outage": FirstPredictedOutage(
            forecast, first_outage, await app_services.forecasts.explain_outage(first_outage, alerts)
        )
        if first_outage
        else None,
        "problems": sort_problems_by_urgency(alerts, groups, forecast, max_groups=_MAX_PROBLEM_GROUPS),
        "more_causes": max(0, len(groups) - _MAX_PROBLEM_GROUPS),
        "unread": overview.wrong_total - len(overview.wrong),
        "troubles": alerts,
        "next_due": next((upcoming.plan.due for upcoming in overview.following if upcoming.plan is not None), None),
        "fleet": HeatmapLayout(overview.total),
        "ahead": MAX_HEATMAP_DAYS_AHEAD,
        "days": RenewalHistogram(overview.days),
        "last_day": overview.days[-1].date,
        "cluster": ClusterStatusView(),
        "worker_runs": app_services.worker_runs.latest_runs() if viewer.sees_all else (),
        "budgets": budgets,
        "scarce": {
            name: budget
            for name, budget in budgets.items()
            if budget.pauses or any(level.left <= level.count * _LOW_RATE_LIMIT_FRACTION for level in budget.levels)
        },
        "low": _MAX_LOW_RATE_LIMITS,
        "tones": {code: severity for code, (severity, _label) in CONDITION_BADGES.items()},
        "running": [
            (work, build_issuance_progress_steps(work.attempt.outcome, dict(work.attempt.steps)))
            for work in overview.running[:_MAX_RUNNING_ORDERS]
        ],
        "more_running": max(0, len(overview.running) - _MAX_RUNNING_ORDERS),
        "operations": [
            (operation, await app_services.operations.get_progress(operation))
            for operation in operations
            if not operation.state.is_final
        ],
        "may_create": viewer.has_scope(Scope.CREATE),
        "former": app_services.certificates.count_for_owner(viewer.name) if may_own_personal_certificates else 0,
        "storage": app_services.health.latest.get("storage"),
        "untold": viewer.oversees and app_services.notifier.owners_without_receiver(()),
        "told": app_services.notifier.receivers,
    }
    return await render_page_or_json("home.html", viewer, _build_overview_json(context, groups), **context)


def _summarize_deployment_status(overview: DashboardOverview) -> str:
    """Return a sentence that counts the certificates by their verified deployment state."""
    verified_count = overview.seen
    if verified_count == overview.total > 1:
        return f"All {verified_count:,} certificates are deployed"
    phrases = (
        (ConditionCode.FINE, "certificate is deployed", "certificates are deployed"),
        (ConditionCode.ARRIVING, "certificate is being deployed", "certificates are being deployed"),
        (ConditionCode.ISSUED, "certificate was just issued", "certificates were just issued"),
        (ConditionCode.UNSEEN, "certificate is not verified on any host", "certificates are not verified on any host"),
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
    certificates = current_services().certificates
    request = current_request()
    renewed = [case.id for case in cases if case.kept and viewer.can_change_certificate(Scope.UPDATE, case.id)]
    certificates.retry_failed_renewals(renewed)
    if renewed:
        request.audit_object = renewed[0].key
        request.set_audit_detail(
            f"and {len(renewed) - 1:,} more that failed for the same reason" if renewed[1:] else ""
        )
    else:
        request.audit_action = None
    sender = build_audit_sender_fields(request, current_services().cluster)
    for certificate_id in (case.id for case in cases if case.condition.code is ConditionCode.REQUEST_FAILED):
        if viewer.can_change_certificate(Scope.CREATE, certificate_id):
            with suppress(AcmeManagerError):  # it stays on the list
                await certificates.begin_request(
                    viewer.get_acting_token(certificate_id.owner),
                    parse_certificate_form(build_form_from_last_attempt(certificate_id)),
                )
                current_services().audit.record_action(
                    action="certificate.request",
                    object=certificate_id.key,
                    owner=certificate_id.owner,
                    status=202,
                    **sender,
                )
    return redirect_to("./", said="retrying")


@form_handler(routes, "certificates-dismiss", "certificate.dismiss")
async def submit_dismiss_failed_requests(viewer: Viewer, form: Form) -> Response:
    """Dismiss all failed requests, or manually removed certificates, in the group of the form's certificate."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.CREATE)
    cases = [
        case
        for case in await _find_cases_with_same_cause(viewer, certificate_id)
        if viewer.can_change_certificate(Scope.CREATE, case.id)
    ]

    async def dismiss_case(case: CertificateProblem) -> None:
        with suppress(CertificateExists, CertificateNotFound, OperationInProgress):  # its state has changed meanwhile
            await current_services().removal.dismiss_failed_request(case.id, viewer.write_access)

    await map_concurrently(dismiss_case, [case for case in cases if not case.kept])
    return redirect_to("./", said="dismissed")


async def _find_cases_with_same_cause(viewer: Viewer, certificate_id: CertificateId) -> Sequence[CertificateProblem]:
    """Return all cases with the same problem as a certificate or failed request."""
    groups = group_overview_problems(
        await current_services().catalogue.build_overview(viewer.read_access, max_problems=_MAX_GROUPED_CERTIFICATES)
    )
    return next((group.cases for group in groups if any(case.id == certificate_id for case in group.cases)), ())


def _build_overview_json(context: Mapping[str, Any], groups: Sequence[CertificateProblemGroup]) -> dict[str, Any]:
    """Return the page's data for API clients. It contains nothing that the page doesn't show."""
    overview: DashboardOverview = context["overview"]
    alerts: Sequence[Alert] = context["troubles"]
    return {
        "in_order": not context["needs"],
        "at": overview.at,
        "total": overview.total,
        "seen": overview.seen,
        "counts": overview.counts,
        "outage": context["outage"] and vars(context["outage"]),
        "troubles": alerts,
        "wrong_total": overview.wrong_total,
        "wrong": [
            {"certificates": [case.id for case in group.cases], "condition": group.condition} for group in groups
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
        "cluster": vars(context["cluster"]),
        "passes": context["worker_runs"],
        "budgets": context["budgets"],
        "running": [{"certificate": work.id, "attempt": work.attempt} for work in overview.running],
        "operations": [
            {
                "id": operation.id,
                "kind": operation.kind,
                "state": operation.state,
                "total": progress.total,
                "left": progress.left,
            }
            for operation, progress in context["operations"]
        ],
    }


class OverviewProblem(msgspec.Struct, frozen=True, kw_only=True):
    """A row in the list of problems: an alert or a group of certificates. `by` is when it would cause an outage."""

    by: datetime | None
    tone: Severity
    alert: Alert | None = None
    group: CertificateProblemGroup | None = None

    @property
    def failure_details(self) -> CertificateFailureDetails | None:
        """The failure details of the group's first certificate."""
        return CertificateFailureDetails(self.group.first.id) if self.group else None


class FirstPredictedOutage:
    """The first outage that occurs if nobody intervenes: its time, certificate, host and cause.

    If the outage has `begun`, `following` is the start of the next one. The attribute names are keys of the page's
    JSON.
    """

    def __init__(self, forecast: OutageForecast, outage: PredictedOutage, cause: Alert) -> None:
        outage_times = (*forecast.obstacles.values(), *forecast.certificates.values())
        next_outage_time = min((at for at in outage_times if at > forecast.at), default=None)
        self.at = datetime.fromtimestamp(outage.at, UTC)
        self.begun = outage.at <= forecast.at
        self.following = None if next_outage_time is None else datetime.fromtimestamp(next_outage_time, UTC)
        self.certificate = CertificateId.from_key(outage.certificate) if outage.certificate else None
        self.crl_issuer = outage.crl_issuer
        self.host = outage.host
        self.why = cause


def sort_problems_by_urgency(
    alerts: Iterable[Alert], groups: Iterable[CertificateProblemGroup], forecast: OutageForecast, *, max_groups: int
) -> Sequence[OverviewProblem]:
    """Return all alerts and the most urgent certificate groups, ordered by when they would cause an outage."""
    problems = [OverviewProblem(by=alert.by, tone=alert.tone, alert=alert) for alert in alerts]
    for group in groups:
        outage_time = forecast.find_first_outage_time((), (case.id.key for case in group.cases))
        problems.append(OverviewProblem(by=outage_time, tone=group.condition.tone, group=group))
    problems.sort(key=lambda problem: (problem.by.timestamp() if problem.by else NEVER, problem.tone.rank))
    listed_groups = [problem for problem in problems if problem.group is not None][:max_groups]
    return [problem for problem in problems if problem.group is None or problem in listed_groups]


class CertificateFailureDetails:
    """Details of a certificate's failures: since when, the CA's error message, and the DNS servers' responses."""

    def __init__(self, certificate_id: CertificateId) -> None:
        attempts = current_services().attempts.latest_attempts(certificate_id)
        outcome = attempts[0].get("outcome") if attempts else ""
        failed = []
        if outcome in {FAILED, REMOVED}:
            failed = list(takewhile(lambda attempt: attempt.get("outcome") == outcome, attempts))
        last_failure: Mapping[str, Any] = failed[0] if failed else {}
        self.seen = [  # record name, DNS server, response
            (record.get("name", ""), server.get("server", ""), server.get("words", ""))
            for record in last_failure.get("records", ())
            for server in record.get("servers", ())
            if not server.get("complete")
        ]
        self.since = parse_timestamp(failed[-1].get("began")) if failed else None
        self.problem = str(last_failure.get("problem", ""))
        self.again = build_retry_request_url(certificate_id)  # the request form, filled in with the same input


MAX_COLUMN_HEIGHT = 100  # of the planned renewals on the busiest day
HISTOGRAM_HEIGHT = 120  # leaves space for bulk operations above the tallest column
# The pitch of the columns includes the gap.
_COLUMN_PITCH = 10
_COLUMN_GAP = 2


class HistogramColumn(msgspec.Struct, frozen=True, kw_only=True):
    """One day in the histogram: left edge, width, the top edge and height of each segment, and a description."""

    x: int
    width: int
    parts: Mapping[str, tuple[int, int]]
    words: str


class RenewalHistogram:
    """Renewals per day, split into planned renewals and renewals that bulk operations force.

    `busiest` is the day with the most planned renewals. A column that isn't empty is always high enough to be visible.
    Planned renewals set the scale, and forced renewals are clipped: a bulk operation on thousands of certificates would
    flatten the other columns.
    """

    def __init__(self, days: Sequence[RenewalCalendarDay]) -> None:
        planned = [day.renewals - day.forced for day in days]
        peak = max(planned, default=0)
        self.total = sum(planned)
        self.forced = sum(day.forced for day in days)
        self.busiest = days[planned.index(peak)] if peak else None
        self.width = max(_COLUMN_PITCH, len(days) * _COLUMN_PITCH - _COLUMN_GAP)
        self.columns = list[HistogramColumn]()
        for index, (day, planned_count) in enumerate(zip(days, planned, strict=True)):
            height = _scale_column_height(planned_count, peak)
            top = HISTOGRAM_HEIGHT - height
            forced_height = min(_scale_column_height(day.forced, peak or day.forced), top)
            parts = {"planned": (top, height), "forced": (top - forced_height, forced_height)}
            visible_parts = {kind: part for kind, part in parts.items() if part[1]}
            description = f"{day.date:%a %-d %b}: {planned_count:,}"
            if day.forced:
                description += f", and {day.forced:,} in bulk operations"
            self.columns.append(
                HistogramColumn(
                    x=index * _COLUMN_PITCH, width=_COLUMN_PITCH - _COLUMN_GAP, parts=visible_parts, words=description
                )
            )
        self.words = f"Planned renewals in the next {len(days)} days: {self.total:,} in total"
        if self.busiest is not None:
            self.words += f", {planned[0]:,} today, at most {peak:,} on {self.busiest.date:%-d %b}"
        self.words += f"; {self.forced:,} more in bulk operations." if self.forced else "."


def _scale_column_height(renewals: int, peak_renewals: int) -> int:
    return max(4, round(MAX_COLUMN_HEIGHT * renewals / peak_renewals)) if renewals else 0
