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

from acme_manager.acme_server.api import pending_accounts
from acme_manager.api.request import current_request, sender_of, services
from acme_manager.domain.alerts import Trouble
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.condition import Code, Tone
from acme_manager.domain.forecast import NEVER, Forecast, Outage
from acme_manager.domain.token import Scope
from acme_manager.errors import AcmeManagerError, CertificateExists, CertificateNotFound, NotFound, OperationInProgress
from acme_manager.services.access.approval_alerts import approval_alerts
from acme_manager.services.activity.attempts import FAILED, REMOVED
from acme_manager.services.alerts.grouping import Case, CaseGroup, grouped, host_troubles, strangers, worst
from acme_manager.services.alerts.system import troubles
from acme_manager.services.alerts.unrestricted_cas import unrestricted_ca_alerts
from acme_manager.services.catalogue.views import Day, Overview
from acme_manager.services.limits.budgets import report
from acme_manager.util.concurrency import together
from acme_manager.web.approvals import visible_requests
from acme_manager.web.certificate import steps_of
from acme_manager.web.certificate_changes import form_again, id_of, note, params_of, request_again
from acme_manager.web.cluster import ClusterState
from acme_manager.web.filters import CONDITIONS, by_label, count, moment
from acme_manager.web.forms import Form, submitted
from acme_manager.web.insights import AHEAD, Fleet
from acme_manager.web.page import go_to, page_or_json, reader_zone
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_home", __name__, url_prefix="/ui")

_GROUPS = 8
_NEXT = 12
_RUNNING = 8
_LOW = 3
_ALL = 10_000  # failing certificates that are searched for a common cause
_SCARCE = 0.2  # a rate limit is shown once no more than this remains
_DAYS = 30


@routes.get("")
async def without_slash() -> Response:
    """Redirect `/ui` to `/ui/`, because all links on the pages are relative."""
    return go_to("ui/")


@routes.get("/")
async def home() -> Response:
    """Show the Overview page."""
    viewer = await find_viewer()
    app_services = services()
    overview = await app_services.catalogue.overview(viewer.read_access, coming=_NEXT, days=_DAYS, zone=reader_zone())
    budgets = report(app_services.budgets)
    if not viewer.sees_all:  # the names may be other owners' domains
        budgets = {name: budget.without_names() for name, budget in budgets.items()}
    forecast = await app_services.forecasts.of(viewer.read_access)
    alerts = troubles(app_services.surroundings, budgets, all=viewer.sees_all, admin=viewer.oversees)
    first_outage = forecast.first
    alert_keys = {alert.key for alert in alerts}  # the server's own certificates already have system alerts
    groups = [
        group
        for group in grouped(overview)
        if not (group.of_server and f"certificate {group.first.domain}" in alert_keys)
    ]
    alerts = [replace(alert, by=forecast.by([alert.key])) for alert in alerts]
    alerts += app_services.shared_names.troubles(lambda key: app_services.certificates.sees(viewer.read_access, key))
    alerts += app_services.tlsa.alerts(viewer.read_access.covers)
    owner_filter = None if viewer.sees_all else viewer.owner.__eq__
    alerts += [
        replace(alert, until=None) for alert in strangers(app_services.sightings.news(owner_filter), overview.at)
    ]
    alerts += approval_alerts(app_services.approvals, visible_requests(viewer), owner_filter, overview.at)
    if viewer.oversees:
        alerts += unrestricted_ca_alerts(app_services.alerts.base)
    with suppress(NotFound):  # there is no ACME server
        pending_count = len(pending_accounts()) if viewer.oversees else 0
        if pending_count:
            title = count(pending_count, "ACME client is pending approval", "ACME clients are pending approval")
            alerts.append(Trouble(key="ACME clients", tone=Tone.WARN, title=title, page="acme-clients", action="View"))
    alerts += host_troubles(await app_services.hosts.wrong(viewer.read_access), forecast)
    operations = app_services.operations.list() if viewer.sees_all else ()
    oidc = app_services.settings.config.ui.oidc
    may_own_personal_certificates = bool(oidc and oidc.own_username_scope) and viewer.owner not in {"", viewer.name}
    deployment_severity = Tone.GOOD if overview.seen == overview.total else Tone.QUIET
    context: dict[str, Any] = {
        "overview": overview,
        "needs": len(groups) + len(alerts),
        "tone": worst(
            [deployment_severity, *(group.condition.tone for group in groups), *(alert.tone for alert in alerts)]
        ),
        "basis": _basis(overview),
        "id_of": CertificateId.from_key,
        "states": by_label(overview.counts),
        "outage": FirstOutage(forecast, first_outage, await app_services.forecasts.why(first_outage, alerts))
        if first_outage
        else None,
        "problems": in_order(alerts, groups, forecast, most=_GROUPS),
        "more_causes": max(0, len(groups) - _GROUPS),
        "unread": overview.wrong_total - len(overview.wrong),
        "troubles": alerts,
        "next_due": next((upcoming.plan.due for upcoming in overview.following if upcoming.plan is not None), None),
        "fleet": Fleet(overview.total),
        "ahead": AHEAD,
        "days": Histogram(overview.days),
        "last_day": overview.days[-1].date,
        "cluster": ClusterState(),
        "worker_runs": app_services.worker_runs.all() if viewer.sees_all else (),
        "budgets": budgets,
        "scarce": {
            name: budget
            for name, budget in budgets.items()
            if budget.pauses or any(level.left <= level.count * _SCARCE for level in budget.levels)
        },
        "low": _LOW,
        "tones": {code: severity for code, (severity, _label) in CONDITIONS.items()},
        "running": [
            (work, steps_of(work.attempt.outcome, dict(work.attempt.steps))) for work in overview.running[:_RUNNING]
        ],
        "more_running": max(0, len(overview.running) - _RUNNING),
        "operations": [
            (operation, await app_services.operations.progress(operation))
            for operation in operations
            if not operation.state.over
        ],
        "may_create": viewer.may(Scope.CREATE),
        "former": app_services.certificates.number(viewer.name) if may_own_personal_certificates else 0,
        "storage": app_services.health.latest.get("storage"),
        "untold": viewer.oversees and app_services.notifier.unheard(()),
        "told": app_services.notifier.receivers,
    }
    return await page_or_json("home.html", viewer, _for_programs(context, groups), **context)


def _basis(overview: Overview) -> str:
    """Return a sentence that counts the certificates by their verified deployment state."""
    verified_count = overview.seen
    if verified_count == overview.total > 1:
        return f"All {verified_count:,} certificates are deployed"
    phrases = (
        (Code.FINE, "certificate is deployed", "certificates are deployed"),
        (Code.ARRIVING, "certificate is being deployed", "certificates are being deployed"),
        (Code.ISSUED, "certificate was just issued", "certificates were just issued"),
        (Code.UNSEEN, "certificate is not verified on any host", "certificates are not verified on any host"),
    )
    summary = "; ".join(
        count(overview.counts[code], singular, plural) for code, singular, plural in phrases if overview.counts[code]
    )
    return summary or count(overview.total, "certificate")


@submitted(routes, "certificates-retry", "certificate.renew")
async def retry(viewer: Viewer, form: Form) -> Response:
    """Retry all renewals and first requests that failed for the same reason as the form's certificate."""
    note(viewer, id_of(form.sent), Scope.UPDATE)
    cases = await _alike(viewer, id_of(form.sent))
    certificates = services().certificates
    request = current_request()
    renewed = [case.id for case in cases if case.kept and viewer.may_change(Scope.UPDATE, case.id)]
    certificates.retry(renewed)
    if renewed:
        request.audited = renewed[0].key
        request.note_change(f"and {len(renewed) - 1:,} more that failed for the same reason" if renewed[1:] else "")
    else:
        request.action = None
    sender = sender_of(request, services().cluster)
    for certificate_id in (case.id for case in cases if case.condition.code is Code.REQUEST_FAILED):
        if viewer.may_change(Scope.CREATE, certificate_id):
            with suppress(AcmeManagerError):  # it stays on the list
                await certificates.begin_request(
                    viewer.acting_for(certificate_id.owner), params_of(form_again(certificate_id))
                )
                services().audit.note(
                    action="certificate.request",
                    object=certificate_id.key,
                    owner=certificate_id.owner,
                    status=202,
                    **sender,
                )
    return go_to("./", said="retrying")


@submitted(routes, "certificates-dismiss", "certificate.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Dismiss all failed requests, or manually removed certificates, in the group of the form's certificate."""
    certificate_id = id_of(form.sent)
    note(viewer, certificate_id, Scope.CREATE)
    cases = [case for case in await _alike(viewer, certificate_id) if viewer.may_change(Scope.CREATE, case.id)]

    async def dismiss_case(case: Case) -> None:
        with suppress(CertificateExists, CertificateNotFound, OperationInProgress):  # its state has changed meanwhile
            await services().removal.dismiss(case.id, viewer.write_access)

    await together(dismiss_case, [case for case in cases if not case.kept])
    return go_to("./", said="dismissed")


async def _alike(viewer: Viewer, id: CertificateId) -> Sequence[Case]:
    """Return all cases with the same problem as a certificate or failed request."""
    groups = grouped(await services().catalogue.overview(viewer.read_access, most=_ALL))
    return next((group.cases for group in groups if any(case.id == id for case in group.cases)), ())


def _for_programs(context: Mapping[str, Any], groups: Sequence[CaseGroup]) -> dict[str, Any]:
    """Return the page's data for API clients. It contains nothing that the page doesn't show."""
    overview: Overview = context["overview"]
    alerts: Sequence[Trouble] = context["troubles"]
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
        "fleet": Fleet(overview.total),
        "ahead": AHEAD,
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


class ListedProblem(msgspec.Struct, frozen=True, kw_only=True):
    """A row in the list of problems: an alert or a group of certificates. `by` is when it would cause an outage."""

    by: datetime | None
    tone: Tone
    trouble: Trouble | None = None
    group: CaseGroup | None = None

    @property
    def story(self) -> Story | None:
        """The failure details of the group's first certificate."""
        return Story(self.group.first.id) if self.group else None


class FirstOutage:
    """The first outage that occurs if nobody intervenes: its time, certificate, host and cause.

    If the outage has `begun`, `following` is the start of the next one. The attribute names are keys of the page's
    JSON.
    """

    def __init__(self, forecast: Forecast, first: Outage, why: Trouble) -> None:
        outage_times = (*forecast.obstacles.values(), *forecast.certificates.values())
        next_outage_time = min((at for at in outage_times if at > forecast.at), default=None)
        self.at = datetime.fromtimestamp(first.at, UTC)
        self.begun = first.at <= forecast.at
        self.following = None if next_outage_time is None else datetime.fromtimestamp(next_outage_time, UTC)
        self.certificate = CertificateId.from_key(first.certificate) if first.certificate else None
        self.crl_issuer = first.crl_issuer
        self.host = first.host
        self.why = why


def in_order(
    around: Iterable[Trouble], groups: Iterable[CaseGroup], forecast: Forecast, *, most: int
) -> Sequence[ListedProblem]:
    """Return all alerts and the most urgent certificate groups, ordered by when they would cause an outage."""
    problems = [ListedProblem(by=alert.by, tone=alert.tone, trouble=alert) for alert in around]
    for group in groups:
        outage_time = forecast.by((), (case.id.key for case in group.cases))
        problems.append(ListedProblem(by=outage_time, tone=group.condition.tone, group=group))
    problems.sort(key=lambda problem: (problem.by.timestamp() if problem.by else NEVER, problem.tone.rank))
    listed_groups = [problem for problem in problems if problem.group is not None][:most]
    return [problem for problem in problems if problem.group is None or problem in listed_groups]


class Story:
    """Details of a certificate's failures: since when, the CA's error message, and the DNS servers' responses."""

    def __init__(self, id: CertificateId) -> None:
        attempts = services().attempts.of(id)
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
        self.since = moment(failed[-1].get("began")) if failed else None
        self.problem = str(last_failure.get("problem", ""))
        self.again = request_again(id)  # the request form, filled in with the same input


TALLEST = 100  # of the planned renewals on the busiest day
FRAME = 120  # leaves space for bulk operations above the tallest column
# The pitch of the columns includes the gap.
_WIDTH = 10
_GAP = 2


class HistogramColumn(msgspec.Struct, frozen=True, kw_only=True):
    """One day in the histogram: left edge, width, the top edge and height of each segment, and a description."""

    x: int
    width: int
    parts: Mapping[str, tuple[int, int]]
    words: str


class Histogram:
    """Renewals per day, split into planned renewals and renewals that bulk operations force.

    `busiest` is the day with the most planned renewals. A column that isn't empty is always high enough to be visible.
    Planned renewals set the scale, and forced renewals are clipped: a bulk operation on thousands of certificates would
    flatten the other columns.
    """

    def __init__(self, days: Sequence[Day]) -> None:
        planned = [day.renewals - day.forced for day in days]
        peak = max(planned, default=0)
        self.total = sum(planned)
        self.forced = sum(day.forced for day in days)
        self.busiest = days[planned.index(peak)] if peak else None
        self.width = max(_WIDTH, len(days) * _WIDTH - _GAP)
        self.columns = list[HistogramColumn]()
        for index, (day, planned_count) in enumerate(zip(days, planned, strict=True)):
            height = _height(planned_count, peak)
            top = FRAME - height
            forced_height = min(_height(day.forced, peak or day.forced), top)
            parts = {"planned": (top, height), "forced": (top - forced_height, forced_height)}
            visible_parts = {kind: part for kind, part in parts.items() if part[1]}
            description = f"{day.date:%a %-d %b}: {planned_count:,}"
            if day.forced:
                description += f", and {day.forced:,} in bulk operations"
            self.columns.append(
                HistogramColumn(x=index * _WIDTH, width=_WIDTH - _GAP, parts=visible_parts, words=description)
            )
        self.words = f"Planned renewals in the next {len(days)} days: {self.total:,} in total"
        if self.busiest is not None:
            self.words += f", {planned[0]:,} today, at most {peak:,} on {self.busiest.date:%-d %b}"
        self.words += f"; {self.forced:,} more in bulk operations." if self.forced else "."


def _height(number: int, most: int) -> int:
    return max(4, round(TALLEST * number / most)) if number else 0
