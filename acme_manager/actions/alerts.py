"""Collects the alerts that a viewer may see, and carries out the actions that they offer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

import msgspec

from acme_manager.actions.access.approvals import to_approval_participant
from acme_manager.actions.access.permissions import Viewer
from acme_manager.actions.certificates.details import get_last_requested_settings
from acme_manager.actions.health import count_visible_health
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import NEVER, OutageForecast, PredictedOutage
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import BulkOperation
from acme_manager.domain.certificates.certificate import REQUEST_FIELDS, CertificateId, CertificateParams
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url
from acme_manager.domain.health.condition import REQUESTED_RENEWAL_REASON_PREFIX, ConditionCode, ConditionRemedy
from acme_manager.domain.health.health import HealthLevel, HealthTotals
from acme_manager.errors import AcmeManagerError, CertificateExists, CertificateNotFound, OperationInProgress
from acme_manager.http_server.requests.request import build_audit_sender_fields, current_request, current_services
from acme_manager.services.alerts.alerts import AlertSnapshot
from acme_manager.services.alerts.audience import AlertAudience
from acme_manager.services.alerts.grouping import (
    CertificateProblem,
    CertificateProblemGroup,
    group_overview_problems,
    worst_severity,
)
from acme_manager.services.bulk_operations.progress import BulkOperationProgress
from acme_manager.services.catalogue.host_status import parse_host_alert_owner
from acme_manager.services.catalogue.views import DashboardOverview
from acme_manager.services.limits.ca_budgets import IssuerBudget, report_issuer_budgets
from acme_manager.util.concurrency import map_concurrently

_MAX_GROUPED_CERTIFICATES = 10_000  # failing certificates that are searched for a common cause
_RETRYABLE_REMEDIES = frozenset({ConditionRemedy.RENEW, ConditionRemedy.DNS, ConditionRemedy.CHANGE})
_NOT_RETRYABLE_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.REMOVED})


class VisibleAlerts(msgspec.Struct, frozen=True, kw_only=True):
    """All that needs a viewer's attention: `alerts`, and `groups` of certificates that fail for the same reason."""

    alerts: Sequence[Alert]
    groups: Sequence[CertificateProblemGroup]
    forecast: OutageForecast
    health: HealthTotals
    budgets: Mapping[str, IssuerBudget]

    @property
    def is_ok(self) -> bool:
        """Whether there is neither an alert nor an outage."""
        return not (self.alerts or self.groups or self.health.count(HealthLevel.OUTAGE))


class FirstPredictedOutage:
    """The first outage that occurs if nobody intervenes: its time, certificate, host and cause.

    If the outage has `begun`, `following` is the start of the next one. The attribute names are keys of the page's
    JSON.
    """

    def __init__(self, forecast: OutageForecast, outage: PredictedOutage, cause: Alert) -> None:
        self.at = datetime.fromtimestamp(outage.at, UTC)
        self.begun = outage.at <= forecast.at
        self.following = None if forecast.next_start == NEVER else datetime.fromtimestamp(forecast.next_start, UTC)
        self.certificate = CertificateId.from_key(outage.certificate) if outage.certificate else None
        self.unmanaged = outage.unmanaged
        self.crl_issuer = outage.crl_issuer
        self.host = outage.host
        self.host_owner = parse_host_alert_owner(outage.obstacle)
        self.why = cause


async def build_overview_for_grouping(viewer: Viewer) -> DashboardOverview:
    """Return the overview of the viewer's certificates, with enough problems to group the problems by cause."""
    return await current_services().catalogue.certificates.build_overview(
        viewer.read_access, max_problems=_MAX_GROUPED_CERTIFICATES
    )


async def collect_visible_alerts(viewer: Viewer, overview: DashboardOverview) -> VisibleAlerts:
    """Return the alerts that the viewer may see. `overview` has the viewer's certificates."""
    app_services = current_services()
    budgets = report_issuer_budgets(app_services.limits.budgets)
    if not viewer.sees_all:  # the names may be other owners' domains
        budgets = {name: budget.without_names() for name, budget in budgets.items()}
    forecast = await app_services.alerts.forecasts.forecast_visible_certificates(
        viewer.read_access, is_public=viewer.public
    )
    health = await count_visible_health(viewer)
    alerts = await app_services.alerts.collector.collect(AlertSnapshot(overview, forecast), _build_audience(viewer))
    alert_keys = {alert.key for alert in alerts}  # the server's own certificates already have system alerts
    groups = [
        group
        for group in group_overview_problems(overview)
        if not (group.of_server and f"certificate {group.first.domain}" in alert_keys)
    ]
    return VisibleAlerts(alerts=alerts, groups=groups, forecast=forecast, health=health, budgets=budgets)


def _build_audience(viewer: Viewer) -> AlertAudience:
    own_token_id = viewer.token.id if viewer.token else ""
    return AlertAudience(
        owner_filter=None if viewer.sees_all else viewer.owner.__eq__,
        access=viewer.read_access,
        is_public=viewer.public,
        only_token_id=None if viewer.sees_all or viewer.is_team_member else own_token_id,
        participant=None if viewer.public else to_approval_participant(viewer),
    )


async def explain_first_outage(visible: VisibleAlerts) -> FirstPredictedOutage | None:
    """Return the first predicted outage with its cause, or None if no outage is predicted."""
    outage = visible.forecast.first
    if outage is None:
        return None
    cause = await current_services().alerts.forecasts.explain_outage(outage, visible.alerts)
    return FirstPredictedOutage(visible.forecast, outage, cause)


def compute_overall_severity(visible: VisibleAlerts) -> Severity:
    """Return the worst severity of the health and the alerts. It is GOOD only if all deployments are verified."""
    severities = [visible.health.level.severity, *(alert.severity for alert in visible.alerts)]
    severities += [group.condition.severity for group in visible.groups]
    forecast = visible.forecast
    if forecast.first is not None:
        severities.append(forecast.rate_outage_time(forecast.first.at))
    return worst_severity(severities)


async def list_unfinished_operations(viewer: Viewer) -> list[tuple[BulkOperation, BulkOperationProgress]]:
    """Return the running and paused bulk operations with their progress; none for a single owner."""
    service = current_services().operations
    operations = service.list_operations() if viewer.sees_all else ()
    return [
        (operation, await service.get_progress(operation)) for operation in operations if not operation.state.is_final
    ]


async def retry_failed_certificates(viewer: Viewer, cases: Sequence[CertificateProblem]) -> int:
    """Retry the failed renewals and requests that the viewer may change, and return how many were retried."""
    request = current_request()
    renewed = list[CertificateId]()
    for case in cases:
        if not case.has_certificate or not viewer.can_change_certificate(Scope.UPDATE, case.id):
            continue
        if case.condition.code is not ConditionCode.REQUEST_FAILED or await _repeat_requested_renewal(viewer, case.id):
            renewed.append(case.id)
    current_services().certificates.actions.retry_failed_renewals(renewed)
    if renewed:
        request.audit_object = renewed[0].key
        request.set_audit_detail(
            f"and {len(renewed) - 1:,} more that failed for the same reason" if renewed[1:] else ""
        )
    else:
        request.audit_action = None
    retried = set(renewed)
    for case in cases:
        if case.condition.code is ConditionCode.REQUEST_FAILED and viewer.can_change_certificate(Scope.CREATE, case.id):
            with suppress(AcmeManagerError):  # it stays on the list
                await _repeat_failed_request(viewer, case.id)
                retried.add(case.id)
    return len(retried)


async def _repeat_requested_renewal(viewer: Viewer, certificate_id: CertificateId) -> bool:
    """Start a renewal if the failed request was a renewal, and not an edit. Return whether the renewal has started."""
    attempt = next(iter(current_services().activity.attempts.latest_attempts(certificate_id)), {})
    if not str(attempt.get("reason", "")).startswith(REQUESTED_RENEWAL_REASON_PREFIX):
        return False
    try:
        caller = None if viewer.admin else viewer.get_acting_token(certificate_id.owner)
        await current_services().certificates.actions.begin_renewal(caller, certificate_id)
    except AcmeManagerError:  # the certificate stays in the alert
        return False
    return True


async def _repeat_failed_request(viewer: Viewer, certificate_id: CertificateId) -> None:
    settings = get_last_requested_settings(certificate_id)
    fields = {name: getattr(settings, name) for name in REQUEST_FIELDS}
    if settings.csr:
        fields |= {"csr": settings.csr, "key_type": ""}
    caller = viewer.get_acting_token(certificate_id.owner)
    await current_services().certificates.actions.begin_request(caller, CertificateParams(**fields))
    current_services().audit.record_action(
        action="certificate.request",
        object=certificate_id.key,
        owner=certificate_id.owner,
        status=202,
        **build_audit_sender_fields(current_request(), current_services().cluster),
    )


async def dismiss_failed_requests(viewer: Viewer, cases: Sequence[CertificateProblem]) -> int:
    """Dismiss the failed requests and removed certificates that the viewer may change, and return their number."""

    async def dismiss_case(case: CertificateProblem) -> bool:
        with suppress(CertificateExists, CertificateNotFound, OperationInProgress):  # its state has changed meanwhile
            await current_services().certificates.deletion.dismiss_failed_request(case.id, viewer.write_access)
            return True
        return False

    allowed = [
        case for case in cases if not case.has_certificate and viewer.can_change_certificate(Scope.CREATE, case.id)
    ]
    return sum(await map_concurrently(dismiss_case, allowed))


def rank_alert_urgency(outage_at: datetime | None, severity: Severity) -> tuple[float, int]:
    """Return the sort key of an alert: the earliest outage first, then the worst severity."""
    return outage_at.timestamp() if outage_at else NEVER, severity.rank


def find_group_outage_time(group: CertificateProblemGroup, forecast: OutageForecast) -> datetime | None:
    """Return when the first certificate of a group causes an outage, if one is predicted."""
    return forecast.find_first_outage_time((), (case.id.key for case in group.cases))


def build_group_page_url(group: CertificateProblemGroup) -> str:
    """Return the page of a group's certificate, or the filtered list if the group has several."""
    if len(group.certificate_cases) > 1:
        return build_page_url("certificates", condition=list(group.counts_by_code), issuer=group.issuer, q=group.zone)
    return build_certificate_page_url(group.first.id)


def can_be_fixed_by_renewal(case: CertificateProblem) -> bool:
    """Return True if renewing the certificate now may solve its problem."""
    condition = case.condition
    is_retryable = condition.remedy in _RETRYABLE_REMEDIES and condition.code not in _NOT_RETRYABLE_CODES
    return case.has_certificate and is_retryable and not condition.under_way
