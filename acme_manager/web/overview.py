"""`/ui/`: the home page, with problems, upcoming renewals, the cluster's health, and what is happening now."""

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

_GROUPS, _NEXT, _RUNNING, _LOW = 8, 12, 8, 3  # how many to show of each kind
_ALL = 10_000  # certificates with a problem, among which those with one cause are looked for
_SCARCE = 0.2  # of a rate limit is left
_DAYS = 30


@routes.get("")
async def without_slash() -> Response:
    """Redirect to the folder of all pages, as their links are relative."""
    return go_to("ui/")


@routes.get("/")
async def home() -> Response:
    """Show the home page."""
    viewer, known = await find_viewer(), services()
    overview = await known.catalogue.overview(viewer.read_access, coming=_NEXT, days=_DAYS, zone=reader_zone())
    budgets = report(known.budgets)
    if not viewer.sees_all:  # the names may be other owners' domains
        budgets = {name: one.without_names() for name, one in budgets.items()}
    forecast = await known.forecasts.of(viewer.read_access)
    around = troubles(known.surroundings, budgets, all=viewer.sees_all, admin=viewer.oversees)
    first = forecast.first
    told = {one.key for one in around}  # the server's own certificates are among what it needs
    groups = [one for one in grouped(overview) if not (one.of_server and f"certificate {one.first.domain}" in told)]
    around = [replace(one, by=forecast.by([one.key])) for one in around]
    around += known.shared_names.troubles(lambda key: known.certificates.sees(viewer.read_access, key))
    around += known.tlsa.alerts(viewer.read_access.covers)
    mine = None if viewer.sees_all else viewer.owner.__eq__
    around += [replace(one, until=None) for one in strangers(known.sightings.news(mine), overview.at)]
    around += approval_alerts(known.approvals, visible_requests(viewer), mine, overview.at)
    if viewer.oversees:
        around += unrestricted_ca_alerts(known.alerts.base)
    with suppress(NotFound):  # there is no ACME server
        if viewer.oversees and (waiting := len(pending_accounts())):
            title = count(waiting, "ACME client is pending approval", "ACME clients are pending approval")
            around.append(Trouble(key="ACME clients", tone=Tone.WARN, title=title, page="acme-clients", action="View"))
    around += host_troubles(await known.hosts.wrong(viewer.read_access), forecast)
    operations, oidc = known.operations.list() if viewer.sees_all else (), known.settings.config.ui.oidc
    had_own = bool(oidc and oidc.own_username_scope) and viewer.owner not in {"", viewer.name}
    known_tone = Tone.GOOD if overview.seen == overview.total else Tone.QUIET
    context: dict[str, Any] = {
        "overview": overview,
        "needs": len(groups) + len(around),
        "tone": worst([known_tone, *(group.condition.tone for group in groups), *(one.tone for one in around)]),
        "basis": _basis(overview),
        "id_of": CertificateId.from_key,
        "states": by_label(overview.counts),
        "outage": FirstOutage(forecast, first, await known.forecasts.why(first, around)) if first else None,
        "problems": in_order(around, groups, forecast, most=_GROUPS),
        "more_causes": max(0, len(groups) - _GROUPS),
        "unread": overview.wrong_total - len(overview.wrong),
        "troubles": around,
        "next_due": next((one.plan.due for one in overview.following if one.plan is not None), None),
        "fleet": Fleet(overview.total),
        "ahead": AHEAD,
        "days": Histogram(overview.days),
        "last_day": overview.days[-1].date,
        "cluster": ClusterState(),
        "worker_runs": known.worker_runs.all() if viewer.sees_all else (),
        "budgets": budgets,
        "scarce": {
            name: one
            for name, one in budgets.items()
            if one.pauses or any(level.left <= level.count * _SCARCE for level in one.levels)
        },
        "low": _LOW,
        "tones": {code: tone for code, (tone, _label) in CONDITIONS.items()},
        "running": [
            (work, steps_of(work.attempt.outcome, dict(work.attempt.steps))) for work in overview.running[:_RUNNING]
        ],
        "more_running": max(0, len(overview.running) - _RUNNING),
        "operations": [(one, await known.operations.progress(one)) for one in operations if not one.state.over],
        "may_create": viewer.may(Scope.CREATE),
        "former": known.certificates.number(viewer.name) if had_own else 0,
        "storage": known.health.latest.get("storage"),
        "untold": viewer.oversees and known.notifier.unheard(()),
        "told": known.notifier.receivers,
    }
    return await page_or_json("home.html", viewer, _for_programs(context, groups), **context)


def _basis(overview: Overview) -> str:
    """Say how many certificates are served, as somebody has seen, and what is known of the others."""
    seen = overview.seen
    if seen == overview.total > 1:
        return f"All {seen:,} certificates are deployed"
    found = (
        (Code.FINE, "certificate is deployed", "certificates are deployed"),
        (Code.ARRIVING, "certificate is being deployed", "certificates are being deployed"),
        (Code.ISSUED, "certificate was just issued", "certificates were just issued"),
        (Code.UNSEEN, "certificate is not verified on any host", "certificates are not verified on any host"),
    )
    known = "; ".join(count(overview.counts[code], one, many) for code, one, many in found if overview.counts[code])
    return known or count(overview.total, "certificate")


@submitted(routes, "certificates-retry", "certificate.renew")
async def retry(viewer: Viewer, form: Form) -> Response:
    """Retry everything that fails for the same reason as what the form is about: renewals, and first requests."""
    note(viewer, id_of(form.sent), Scope.UPDATE)
    cases, certificates, request = await _alike(viewer, id_of(form.sent)), services().certificates, current_request()
    renewed = [case.id for case in cases if case.kept and viewer.may_change(Scope.UPDATE, case.id)]
    certificates.retry(renewed)
    if renewed:
        request.audited = renewed[0].key
        request.note_change(f"and {len(renewed) - 1:,} more that failed for the same reason" if renewed[1:] else "")
    else:
        request.action = None
    sender = sender_of(request, services().cluster)
    for id in (case.id for case in cases if case.condition.code is Code.REQUEST_FAILED):
        if viewer.may_change(Scope.CREATE, id):
            with suppress(AcmeManagerError):  # it stays on the list
                await certificates.begin_request(viewer.acting_for(id.owner), params_of(form_again(id)))
                services().audit.note(action="certificate.request", object=id.key, owner=id.owner, status=202, **sender)
    return go_to("./", said="retrying")


@submitted(routes, "certificates-dismiss", "certificate.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Dismiss all requests that failed for the same reason as that in the form, or all that was removed by hand."""
    id = id_of(form.sent)
    note(viewer, id, Scope.CREATE)
    cases = [case for case in await _alike(viewer, id) if viewer.may_change(Scope.CREATE, case.id)]

    async def dismiss_one(case: Case) -> None:
        with suppress(CertificateExists, CertificateNotFound, OperationInProgress):  # things have changed since
            await services().removal.dismiss(case.id, viewer.write_access)

    await together(dismiss_one, [case for case in cases if not case.kept])
    return go_to("./", said="dismissed")


async def _alike(viewer: Viewer, id: CertificateId) -> Sequence[Case]:
    """Return everything that has the same problem as a certificate or failed request."""
    groups = grouped(await services().catalogue.overview(viewer.read_access, most=_ALL))
    return next((group.cases for group in groups if any(case.id == id for case in group.cases)), ())


def _for_programs(context: Mapping[str, Any], groups: Sequence[CaseGroup]) -> dict[str, Any]:
    """Return the page's data for programs, with nothing that the page doesn't show."""
    overview: Overview = context["overview"]
    around: Sequence[Trouble] = context["troubles"]
    return {
        "in_order": not context["needs"],
        "at": overview.at,
        "total": overview.total,
        "seen": overview.seen,
        "counts": overview.counts,
        "outage": context["outage"] and vars(context["outage"]),
        "troubles": around,
        "wrong_total": overview.wrong_total,
        "wrong": [
            {"certificates": [case.id for case in group.cases], "condition": group.condition} for group in groups
        ],
        "fleet": Fleet(overview.total),
        "ahead": AHEAD,
        "upcoming": [
            {"certificate": one.id, "condition": one.condition, "renewal": one.plan, "life": one.timeline}
            for one in overview.following
            if one.timeline is not None
        ],
        "days": overview.days,
        "cluster": vars(context["cluster"]),
        "passes": context["worker_runs"],
        "budgets": context["budgets"],
        "running": [{"certificate": work.id, "attempt": work.attempt} for work in overview.running],
        "operations": [
            {"id": one.id, "kind": one.kind, "state": one.state, "total": progress.total, "left": progress.left}
            for one, progress in context["operations"]
        ],
    }


class ListedProblem(msgspec.Struct, frozen=True, kw_only=True):
    """A problem around certificates, or a group of them. Visitors notice it `by` then."""

    by: datetime | None
    tone: Tone
    trouble: Trouble | None = None
    group: CaseGroup | None = None

    @property
    def story(self) -> Story | None:
        """The story of the first of a group."""
        return Story(self.group.first.id) if self.group else None


class FirstOutage:
    """What visitors see first if nobody does anything: from when on, of which certificate and host, and why.

    If it has `begun`, `following` is when the next one begins.
    """

    def __init__(self, forecast: Forecast, first: Outage, why: Trouble) -> None:
        others = (*forecast.obstacles.values(), *forecast.certificates.values())
        later = min((at for at in others if at > forecast.at), default=None)
        self.at, self.begun = datetime.fromtimestamp(first.at, UTC), first.at <= forecast.at
        self.following = None if later is None else datetime.fromtimestamp(later, UTC)
        self.certificate = CertificateId.from_key(first.certificate) if first.certificate else None
        self.crl_issuer = first.crl_issuer
        self.host = first.host
        self.why = why


def in_order(
    around: Iterable[Trouble], groups: Iterable[CaseGroup], forecast: Forecast, *, most: int
) -> Sequence[ListedProblem]:
    """Return all problems around certificates, and the first groups of those, as visitors would notice them."""
    found = [ListedProblem(by=one.by, tone=one.tone, trouble=one) for one in around]
    for group in groups:
        by = forecast.by((), (case.id.key for case in group.cases))
        found.append(ListedProblem(by=by, tone=group.condition.tone, group=group))
    found.sort(key=lambda one: (one.by.timestamp() if one.by else NEVER, one.tone.rank))
    shown = [one for one in found if one.group is not None][:most]
    return [one for one in found if one.group is None or one in shown]


class Story:
    """Details of a certificate's failures: since when, the CA's own words, and what DNS servers returned."""

    def __init__(self, id: CertificateId) -> None:
        attempts = services().attempts.of(id)
        outcome = attempts[0].get("outcome") if attempts else ""
        failed = list(takewhile(lambda one: one.get("outcome") == outcome in {FAILED, REMOVED}, attempts))
        last: Mapping[str, Any] = failed[0] if failed else {}
        self.seen = [  # a record's name, a server, what it returned
            (record.get("name", ""), server.get("server", ""), server.get("words", ""))
            for record in last.get("records", ())
            for server in record.get("servers", ())
            if not server.get("complete")
        ]
        self.since = moment(failed[-1].get("began")) if failed else None
        self.problem = str(last.get("problem", ""))
        self.again = request_again(id)  # the form with the same input


TALLEST = 100  # of a day's column
FRAME = 120  # of the histogram: operations add to the tallest
_WIDTH, _GAP = 10, 2  # of a day's column: with the gap, and the gap alone


class HistogramColumn(msgspec.Struct, frozen=True, kw_only=True):
    """A day in the histogram: left edge, width, parts by kind with their upper edges and heights, and text."""

    x: int
    width: int
    parts: Mapping[str, tuple[int, int]]
    words: str


class Histogram:
    """Renewals by day: those that are planned, and those that operations demand. `busiest` has most of the former.

    There is a column for each day. Those that aren't empty are always high enough to be visible. Planned renewals set
    the scale: an operation on thousands of certificates would flatten them, so it is cut off.
    """

    def __init__(self, days: Sequence[Day]) -> None:
        planned = [day.renewals - day.forced for day in days]
        most, self.total, self.forced = max(planned, default=0), sum(planned), sum(day.forced for day in days)
        self.busiest = days[planned.index(most)] if most else None
        self.width = max(_WIDTH, len(days) * _WIDTH - _GAP)
        self.columns = list[HistogramColumn]()
        for number, (day, calm) in enumerate(zip(days, planned, strict=True)):
            height = _height(calm, most)
            top = FRAME - height
            more = min(_height(day.forced, most or day.forced), top)
            parts = {"planned": (top, height), "forced": (top - more, more)}
            shown = {kind: part for kind, part in parts.items() if part[1]}
            words = f"{day.date:%a %-d %b}: {calm:,}"
            if day.forced:
                words += f", and {day.forced:,} in bulk operations"
            self.columns.append(HistogramColumn(x=number * _WIDTH, width=_WIDTH - _GAP, parts=shown, words=words))
        self.words = f"Planned renewals in the next {len(days)} days: {self.total:,} in total"
        if self.busiest is not None:
            self.words += f", {planned[0]:,} today, at most {most:,} on {self.busiest.date:%-d %b}"
        self.words += f"; {self.forced:,} more in bulk operations." if self.forced else "."


def _height(number: int, most: int) -> int:
    return max(4, round(TALLEST * number / most)) if number else 0
