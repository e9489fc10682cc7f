"""Collects the alerts that a viewer may see, and carries out the actions that they offer."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from acme_manager.common.errors import CertificateExists, CertificateNotFound, Conflict, NotFound, OperationInProgress
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.active_alert import MAX_LISTED_CONSEQUENCES, ActiveAlert
from acme_manager.domain.alerts.alert import Alert, AlertCount
from acme_manager.domain.alerts.explanation import get_failing_issuer
from acme_manager.domain.alerts.forecast import NEVER, OutageForecast, PredictedOutage
from acme_manager.domain.alerts.problem import FixStep
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.bulk_operations.operation import BulkOperation
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.health import HealthLevel, HealthTotals
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.server.actions.access.approvals import to_approval_participant
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.bulk_operations.progress import BulkOperationProgress
from acme_manager.server.services.hosts.name_lookup import list_served_names
from acme_manager.server.services.hosts.status.faults import HostFault
from acme_manager.server.services.limits.ca_budgets import IssuerBudget, report_issuer_budgets
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import is_dismissible
from acme_manager.server.services.monitoring.alerts.grouping import (
    CertificateCase,
    CertificateCaseGroup,
    worst_severity,
)
from acme_manager.server.services.monitoring.alerts.health.forecasts import explain_outage
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import get_certificate_group
from acme_manager.server.services.monitoring.alerts.rules.follow_up_alerts import FollowUpFacts
from acme_manager.server.services.monitoring.alerts.rules.host_alerts import limit_host_alerts
from acme_manager.server.services.monitoring.catalogue.problem_selection import MAX_PROBLEMS
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery, DashboardOverview

_MAX_OBJECTS_FOR_FRESH_COUNT = 500  # certificates and hosts
_MAX_ALERTS_FOR_FRESH_COUNT = 20

_CODES_OF_SERVICE_FAULTS = frozenset({ReasonCode.NAME_NOT_COVERED, ReasonCode.CHAIN_NOT_SERVED})


class VisibleAlerts(msgspec.Struct, frozen=True, kw_only=True):
    """All that needs a viewer's attention. `problems` also has the causes that the viewer may not see."""

    alerts: Sequence[ActiveAlert]
    severity_counts: Mapping[Severity, int]  # of `alerts`
    problems: ProblemList
    forecast: OutageForecast
    health: HealthTotals
    budgets: Mapping[str, IssuerBudget]

    @property
    def is_ok(self) -> bool:
        """Whether there is neither an alert nor an outage."""
        return not (self.alerts or self.health.count(HealthLevel.OUTAGE))

    def list_certificate_groups(self) -> list[CertificateCaseGroup]:
        """Return the groups of certificates that fail for the same reason, with or without a known cause."""
        groups = (get_certificate_group(part.roots) for alert in self.alerts for part in (alert, *alert.consequences))
        return sorted(filter(None, groups), key=lambda group: group.condition.urgency)


class PermittedSteps(msgspec.Struct, frozen=True):
    """The `steps` that a viewer may take for an alert's certificates, and the `unblocked` steps among them.

    A blocked step fails unless its cause was fixed unnoticed, such as at the DNS provider.
    """

    steps: set[FixStep]
    unblocked: set[FixStep]


class FirstPredictedOutage:
    """The first outage that occurs if nobody intervenes: its time, certificate, host and cause.

    If the outage has `begun`, `following` is the start of the next one, and `names` are the names that the outage is
    limited to. The attribute names are keys of the page's JSON.
    """

    def __init__(self, forecast: OutageForecast, outage: PredictedOutage, cause: Alert) -> None:
        self.at = datetime.fromtimestamp(outage.at, UTC)
        self.begun = outage.at <= forecast.at
        self.following = None if forecast.next_start == NEVER else datetime.fromtimestamp(forecast.next_start, UTC)
        self.certificate = CertificateId.from_key(outage.certificate) if outage.certificate else None
        self.names = _list_failing_names(outage) if self.begun else ()
        self.unmanaged = outage.unmanaged
        self.crl_issuer = outage.crl_issuer
        self.host = outage.host
        self.host_owner = outage.host_owner
        self.why = cause


async def build_overview_for_grouping(viewer: Viewer) -> DashboardOverview:
    """Return the overview of the viewer's certificates, with enough problems to group the problems by cause."""
    return await current_services().monitoring.catalogue.certificates.build_overview(
        viewer.read_access, max_problems=MAX_PROBLEMS
    )


async def collect_visible_alerts(viewer: Viewer, overview: DashboardOverview) -> VisibleAlerts:
    """Return the alerts that the viewer may see. `overview` has the viewer's certificates."""
    app_services = current_services()
    budgets = report_issuer_budgets(app_services.limits.budgets)
    if not viewer.sees_all:  # the names may be other owners' domains
        budgets = {name: budget.without_names() for name, budget in budgets.items()}
    collector = app_services.monitoring.alerts.collector
    reader = build_reader(viewer)
    problems, health, forecast = await collector.assess(reader, overview)
    alerts = limit_host_alerts(await problems.build_alerts(reader))
    severity_counts = Counter([alert.severity async for alert in CooperativeIterator(alerts)])
    return VisibleAlerts(
        alerts=alerts,
        severity_counts=severity_counts,
        problems=problems,
        forecast=forecast,
        health=health,
        budgets=budgets,
    )


def remember_alert_count(viewer: Viewer, visible: VisibleAlerts) -> AlertCount:
    """Count the alerts, and keep the result for `count_visible_alerts`."""
    count = AlertCount(len(visible.alerts), compute_overall_severity(visible))
    current_services().monitoring.alerts.recent_counts[_build_count_key(viewer)] = count
    return count


async def count_visible_alerts(viewer: Viewer) -> AlertCount:
    """Count the alerts of the Overview page. Raises Unavailable.

    Collecting alerts takes a pass over all certificates, so a recent count is reused if there is much to collect.
    """
    services = current_services()
    hosts = await services.hosts.catalogue.count_hosts(ALL_CERTIFICATES)
    is_large = services.certificates.actions.count_all() + hosts.total > _MAX_OBJECTS_FOR_FRESH_COUNT
    recent = services.monitoring.alerts.recent_counts.get(_build_count_key(viewer))
    if recent is not None and (is_large or recent.total > _MAX_ALERTS_FOR_FRESH_COUNT):
        return recent
    overview = await services.monitoring.catalogue.certificates.build_overview(viewer.read_access)
    return remember_alert_count(viewer, await collect_visible_alerts(viewer, overview))


def _build_count_key(viewer: Viewer) -> str:
    """Return a text that is equal only for viewers who see the same alerts."""
    token_id = viewer.token.id if viewer.token else ""
    return repr((viewer.read_access, viewer.public, viewer.is_team_member, viewer.scope, viewer.names, token_id))


async def collect_all_visible_alerts(viewer: Viewer) -> VisibleAlerts:
    """Return the viewer's alerts with complete groups, as actions need them."""
    return await collect_visible_alerts(viewer, await build_overview_for_grouping(viewer))


async def find_visible_alert(visible: VisibleAlerts, alert_id: str) -> ActiveAlert:
    """Return the alert with an ID. Raises NotFound."""
    async for alert in CooperativeIterator(visible.alerts):
        if compute_alert_id(alert) == alert_id:
            return alert
    raise NotFound(
        f"there is no active alert '{alert_id[:40]}': it may have ended. GET /api/v1/alerts lists the current alerts"
    )


def compute_alert_id(alert: ActiveAlert) -> str:
    """Return an ID that stays the same for as long as the alert has the same cause."""
    return compute_subject_digest(alert.summary.key)


def build_reader(viewer: Viewer) -> Reader:
    """Return a viewer as the reader of alerts."""
    own_token_id = viewer.token.id if viewer.token else ""
    return Reader(
        access=viewer.read_access,
        is_admin=viewer.admin,
        is_public=viewer.public,
        team=viewer.owner if viewer.is_team_member else None,
        only_token_id=None if viewer.sees_all or viewer.is_team_member else own_token_id,
        participant=None if viewer.public else to_approval_participant(viewer),
    )


async def explain_first_outage(viewer: Viewer, visible: VisibleAlerts) -> FirstPredictedOutage | None:
    """Return the first predicted outage with its cause, or None. A confirmed outage precedes all others."""
    outage = visible.forecast.first
    async for ongoing in CooperativeIterator(visible.forecast.ongoing):
        if not ongoing.certificate or ongoing.host or _is_deployed(ongoing.certificate):
            outage = ongoing
            break
    if outage is None:
        return None
    return FirstPredictedOutage(visible.forecast, outage, await find_outage_cause(viewer, visible, outage))


def _list_failing_names(outage: PredictedOutage) -> Sequence[str]:
    """Return the names that an outage on one host affects; empty if the host's agent names no site."""
    reason = outage.reason
    code = reason.code if reason else ""
    host_name = reason.host if reason and code in _CODES_OF_SERVICE_FAULTS else outage.host
    services = current_services()
    certificate = services.state.certificates.get(outage.certificate)
    if not outage.certificate or not host_name:
        return ()
    for host, installed in services.hosts.reports.hosts_with_certificate(CertificateId.from_key(outage.certificate)):
        if host.report.host != host_name:
            continue
        if code == ReasonCode.NAME_NOT_COVERED and certificate is not None:
            return services.hosts.reports.list_uncovered_names(host, installed, certificate)
        served = installed.served
        if served is not None and code == ReasonCode.CHAIN_NOT_SERVED:
            return served.names_without_chain
        return (served.names_with_faults if served else ()) or list_served_names(host, installed)
    return ()


async def find_outage_cause(viewer: Viewer, visible: VisibleAlerts, outage: PredictedOutage) -> Alert:
    """Return the text that explains an outage to the viewer, preferably the text of a visible alert."""
    summaries = (
        part.summary
        for alert in visible.alerts
        for part in (alert, *alert.consequences[:MAX_LISTED_CONSEQUENCES])
        if not is_about_certificates(part)
    )
    services = current_services().monitoring.alerts
    return await explain_outage(services.collector, services.obstacles, outage, summaries, build_reader(viewer))


def compute_overall_severity(visible: VisibleAlerts) -> Severity:
    """Return the worst severity of the health and the alerts. It is GOOD only if all deployments are verified."""
    severities = [visible.health.level.severity, *visible.severity_counts]
    forecast = visible.forecast
    if forecast.first is not None:
        severities.append(forecast.rate_outage_time(forecast.first.at))
    return worst_severity(severities)


async def list_unfinished_operations(viewer: Viewer) -> list[tuple[BulkOperation, BulkOperationProgress]]:
    """Return the running and paused bulk operations with their progress; none for a single owner."""
    service = current_services().features.bulk.operations
    operations = service.list_operations() if viewer.sees_all else ()
    return [
        (operation, await service.get_progress(operation)) for operation in operations if not operation.state.is_final
    ]


def find_permitted_steps(viewer: Viewer, alert: ActiveAlert, group: CertificateCaseGroup) -> PermittedSteps:
    """Select among RENEW, RETRY_ALL and DISMISS. `group` has all certificates and failed requests of the alert."""
    orders = set[FixStep]()
    if viewer.can_change_certificate(Scope.UPDATE, group.first.id):
        orders = {FixStep.RETRY_ALL, FixStep.RENEW} if group.count == 1 else {FixStep.RETRY_ALL}
    has_active_cause = alert.foreign_cause is not None or not is_about_certificates(alert)
    steps = set[FixStep]()
    unblocked = set[FixStep]()
    for problem in alert.problems:
        if isinstance(problem.facts, CertificateCase):
            steps |= orders.intersection(problem.fix.steps)
            if not has_active_cause and problem.fix.blocker is None:
                unblocked |= orders.intersection(problem.fix.steps)
    if any(can_dismiss(viewer, case) for case in group.cases):
        steps.add(FixStep.DISMISS)
        unblocked.add(FixStep.DISMISS)
    return PermittedSteps(steps, unblocked)


def can_dismiss(viewer: Viewer, case: CertificateCase) -> bool:
    """Return True if a problem can be dismissed, and the viewer has the right to do so."""
    attempts = current_services().activity.attempts
    return is_dismissible(case, attempts) and viewer.can_change_certificate(Scope.CREATE, case.id)


async def dismiss_failed_requests(viewer: Viewer, cases: Sequence[CertificateCase]) -> int:
    """Dismiss the failed requests and removed certificates that the viewer may change, and return their number."""

    async def dismiss_case(case: CertificateCase) -> bool:
        with suppress(CertificateExists, CertificateNotFound, OperationInProgress):  # its state has changed meanwhile
            await current_services().certificates.deletion.dismiss_failed_request(case.id, viewer.write_access)
            return True
        return False

    allowed = [case for case in cases if can_dismiss(viewer, case)]
    return sum(await map_concurrently(dismiss_case, allowed))


def is_follow_up(alert: ActiveAlert) -> bool:
    """Return True if an alert is about a past event, and lasts until an administrator dismisses it."""
    return isinstance(alert.roots[0].facts, FollowUpFacts)


async def dismiss_follow_up_with_audit(viewer: Viewer, alert: ActiveAlert) -> None:
    """End an alert about a past event. Raises Conflict for other alerts, and as `Viewer.require_admin` does.

    An owner's token is not enough, because whoever has stolen a key may have that token too.
    """
    current_request().audit_action = "problem.dismiss"
    viewer.require_admin()
    facts = alert.roots[0].facts
    if not isinstance(facts, FollowUpFacts):
        raise Conflict("this alert can't be dismissed: the alert ends when its cause is fixed")
    current_request().set_audit_detail(alert.summary.title)
    await current_services().monitoring.alerts.follow_ups.dismiss(facts.id)


def rank_alert_urgency(alert: ActiveAlert, forecast: OutageForecast) -> tuple[bool, float, int]:
    """Return the sort key of an alert: confirmed outages first, then the earliest outage, then the worst severity."""
    outage_time = alert.outage_at.timestamp() if alert.outage_at else NEVER
    return not is_outage_confirmed(alert, forecast), outage_time, alert.severity.rank


def is_outage_confirmed(alert: ActiveAlert, forecast: OutageForecast) -> bool:
    """Return True if an outage has begun, and a host or a probe reports that the certificate is in use."""
    if alert.outage_at is None or alert.outage_at.timestamp() > forecast.at:
        return False
    if alert.consequences:
        parts = (dataclasses.replace(alert, consequences=()), *alert.consequences)
        return any(is_outage_confirmed(part, forecast) for part in parts)
    group = get_certificate_group(alert.roots)
    if group is not None:
        return any(_is_outage_of_deployed_certificate(case.id.key, forecast) for case in group.cases)
    return isinstance(alert.roots[0].facts, HostFault) or alert.summary.worse is not None


def is_about_certificates(alert: ActiveAlert) -> bool:
    """Return True if the roots of an alert are failing certificates or requests."""
    return isinstance(alert.roots[0].facts, CertificateCase)


def _is_outage_of_deployed_certificate(key: str, forecast: OutageForecast) -> bool:
    return forecast.certificates.get(key, NEVER) <= forecast.at and _is_deployed(key)


def _is_deployed(certificate_key: str) -> bool:
    return current_services().hosts.reports.count_hosts_with_certificate(CertificateId.from_key(certificate_key)) > 0


def find_certificate_to_restore(viewer: Viewer, alert: Alert) -> CertificateId | None:
    """Return the deleted certificate of a visible alert, if the viewer is offered to restore the certificate.

    After a restore from a backup, the certificate was probably lost and not deleted, so the offer would fail.
    """
    if not alert.deleted or current_services().access.restore_reviews.get_open_review() is not None:
        return None
    certificate_id = CertificateId.from_key(alert.deleted)
    # Only storage has a deleted certificate's names, but the alert has passed the viewer's restrictions on reading.
    is_covered = viewer.read_access.is_restricted or not viewer.write_access.is_restricted
    return certificate_id if is_covered and viewer.has_scope(Scope.DELETE, certificate_id.owner) else None


async def find_issuer_to_leave(viewer: Viewer, alert: ActiveAlert) -> str:
    """Return the failing issuer, if the viewer can fix an alert by moving certificates to another issuer."""
    group = get_certificate_group(alert.roots)
    if group is None:
        issuer = "" if alert.foreign_cause else get_failing_issuer(alert.roots[0])
    elif group.certificate_cases and FixStep.CHANGE_ISSUER in alert.roots[0].fix.steps:
        issuer = group.issuer
    else:
        return ""
    if not issuer or not can_move_from_issuer(viewer, issuer):
        return ""
    if group is None and not await _has_certificates(issuer):
        return ""
    return issuer


async def _has_certificates(issuer: str) -> bool:
    page = await current_services().monitoring.catalogue.certificates.query_page(
        ALL_CERTIFICATES, CatalogueQuery(limit=1)
    )
    return bool(page.facets.issuers.get(issuer))


def can_move_from_issuer(viewer: Viewer, issuer: str) -> bool:
    """Return True if the viewer may move certificates, and there is another issuer."""
    return viewer.admin and any(name != issuer for name in current_services().settings.issuers)
