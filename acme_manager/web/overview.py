"""`/ui/`: the Overview page, with alerts, upcoming renewals, the cluster's health and running orders."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from itertools import takewhile
from typing import Any

import msgspec
from quart import Blueprint, Response

from acme_manager.api.request import current_services
from acme_manager.api.viewer import Viewer
from acme_manager.api.views.certificates import audit_and_require_scope
from acme_manager.api.views.cluster import ClusterStatusView
from acme_manager.api.views.overview import (
    MAX_GROUPED_CERTIFICATES,
    FirstPredictedOutage,
    collect_visible_alerts,
    compute_overall_severity,
    dismiss_failed_requests,
    list_unfinished_operations,
    retry_failed_certificates,
)
from acme_manager.domain.alerts import Alert
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.condition import ConditionCode
from acme_manager.domain.forecast import NEVER, OutageForecast
from acme_manager.domain.severity import Severity
from acme_manager.domain.status_labels import CONDITION_BADGES
from acme_manager.domain.times import parse_timestamp
from acme_manager.domain.token import Scope
from acme_manager.services.activity.attempts import FAILED, REMOVED
from acme_manager.services.alerts.grouping import (
    CertificateProblem,
    CertificateProblemGroup,
    group_overview_problems,
)
from acme_manager.services.catalogue.views import DashboardOverview, RenewalCalendarDay
from acme_manager.web.certificate import build_issuance_progress_steps
from acme_manager.web.certificate_changes import (
    build_retry_request_url,
    parse_certificate_id,
)
from acme_manager.web.filters import count_conditions_by_label, format_count
from acme_manager.web.forms import Form, form_handler
from acme_manager.web.insights import MAX_HEATMAP_DAYS_AHEAD, HeatmapLayout
from acme_manager.web.page import get_browser_time_zone, redirect_to, render_page_or_json
from acme_manager.web.viewer import get_current_viewer

routes = Blueprint("ui_home", __name__, url_prefix="/ui")

_MAX_PROBLEM_GROUPS = 8
_MAX_UPCOMING_RENEWALS = 12
_MAX_RUNNING_ORDERS = 8
_MAX_LOW_RATE_LIMITS = 3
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
    visible = await collect_visible_alerts(viewer, overview)
    alerts = visible.alerts
    groups = visible.groups
    forecast = visible.forecast
    budgets = visible.budgets
    first_outage = forecast.first
    oidc = app_services.settings.config.ui.oidc
    may_own_personal_certificates = bool(oidc and oidc.own_username_scope) and viewer.owner not in {"", viewer.name}
    context: dict[str, Any] = {
        "overview": overview,
        "needs": len(groups) + len(alerts),
        "tone": compute_overall_severity(overview, visible),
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
        "operations": await list_unfinished_operations(viewer),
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
    await retry_failed_certificates(viewer, cases)
    return redirect_to("./", said="retrying")


@form_handler(routes, "certificates-dismiss", "certificate.dismiss")
async def submit_dismiss_failed_requests(viewer: Viewer, form: Form) -> Response:
    """Dismiss all failed requests, or manually removed certificates, in the group of the form's certificate."""
    certificate_id = parse_certificate_id(form.sent)
    audit_and_require_scope(viewer, certificate_id, Scope.CREATE)
    await dismiss_failed_requests(viewer, await _find_cases_with_same_cause(viewer, certificate_id))
    return redirect_to("./", said="dismissed")


async def _find_cases_with_same_cause(viewer: Viewer, certificate_id: CertificateId) -> Sequence[CertificateProblem]:
    """Return all cases with the same problem as a certificate or failed request."""
    groups = group_overview_problems(
        await current_services().catalogue.build_overview(viewer.read_access, max_problems=MAX_GROUPED_CERTIFICATES)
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
