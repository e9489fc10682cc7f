"""Computes the alerts for notifications: only problems that won't resolve without a person."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.access.approval import ApprovalRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationState
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_rules import EXPIRED_SENTENCE
from acme_manager.domain.orders.causes import FailureRecovery
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.ports.acme_clients import AcmeClientQueries
from acme_manager.services.access.approval_alerts import build_approval_alerts
from acme_manager.services.access.approvals import Approvals
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.alerts.forecasts import OutageForecaster
from acme_manager.services.alerts.grouping import (
    HOST_CONDITION_CODES,
    CertificateProblem,
    CertificateProblemGroup,
    discovered_certificate_alerts,
    group_problems_by_cause,
    issuer_wide_cause,
    problem_from_catalogue_entry,
)
from acme_manager.services.alerts.host_alerts import compute_host_alerts, summarize_host_alerts
from acme_manager.services.alerts.system import (
    PLAIN_HTTP_ALERT_KEY,
    SystemAlertContext,
    compute_system_alerts,
    node_local_alerts,
)
from acme_manager.services.alerts.token_expiry import build_token_expiry_alerts
from acme_manager.services.alerts.unrestricted_cas import unrestricted_ca_alerts
from acme_manager.services.catalogue.catalogue import CertificateCatalogue
from acme_manager.services.catalogue.host_status import HostStatus
from acme_manager.services.catalogue.hosts import HostCatalogue
from acme_manager.services.catalogue.views import CatalogueEntry, DashboardOverview
from acme_manager.services.certificate_store.shared_names import SharedNameMonitor
from acme_manager.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.services.discovery.inventory import DiscoveryInventory
from acme_manager.services.limits.ca_budgets import CaRateLimitBudgets, report_issuer_budgets
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import CooperativeIterator

_MAX_PROBLEM_CERTIFICATES = 10_000
_MAX_NAMES_PER_CAUSE = 10
_MAX_CAUSES_PER_ALERT = 5
_TRANSIENT_FAILURE_THRESHOLD = 3  # consecutive failures before an alert; that takes two hours
_LEADERLESS_ALERT_KEYS = frozenset({"leader", "storage"})  # the leader can't see these: see dispatcher.py
_ISSUER_ALERT_CAUSES = frozenset({"ca_unavailable", "private_ca", "account"})  # covered by the issuer's alert
_RENEWAL_CODES = frozenset({ConditionCode.EXPIRED, ConditionCode.FAILING, ConditionCode.LATE, ConditionCode.WAITING})
# The user who caused these conditions already knows about them.
_USER_CAUSED_CODES = frozenset({ConditionCode.REQUEST_FAILED, ConditionCode.HELD})

OwnerFilter = Callable[[str], bool]
"""Returns whether an owner's alerts are included."""


class AlertSnapshot(msgspec.Struct, frozen=True):
    """The problems of all owners, collected once for all receivers.

    `administrator_alerts` and `alerts_by_owner` have the alerts about single hosts, tokens and approval requests.
    """

    overview: DashboardOverview
    forecast: OutageForecast
    administrator_alerts: Sequence[Alert]
    alerts_by_owner: Mapping[str, Sequence[Alert]]

    @property
    def is_complete(self) -> bool:
        """Whether the snapshot contains every certificate that has a problem."""
        return self.overview.problem_count <= len(self.overview.problems)

    def select_alerts(self, owner_filter: OwnerFilter | None) -> Sequence[Alert]:
        """Return the collected alerts for the owners that match `owner_filter`, or for an administrator (None)."""
        if owner_filter is None:
            return self.administrator_alerts
        return [alert for owner in filter(owner_filter, self.alerts_by_owner) for alert in self.alerts_by_owner[owner]]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AlertCollector:
    """Computes the active alerts from certificates, hosts, tokens, rate limits and cluster health."""

    deps: NodeDeps
    context: SystemAlertContext
    acme_clients: AcmeClientQueries
    budgets: CaRateLimitBudgets
    catalogue: CertificateCatalogue
    hosts: HostCatalogue
    forecasts: OutageForecaster
    shared_names: SharedNameMonitor
    tlsa: TlsaMonitor
    discovery: DiscoveryInventory
    approvals: Approvals
    fetches: CertificateFetchLog

    async def take_snapshot(self) -> AlertSnapshot:
        """Collect the problems of all owners, and the forecast. Raises StorageUnavailable."""
        overview = await self.catalogue.build_overview(ALL_CERTIFICATES, max_problems=_MAX_PROBLEM_CERTIFICATES)
        hosts = CooperativeIterator(await self.hosts.list_hosts_needing_attention(ALL_CERTIFICATES))
        forecast = await self.forecasts.forecast_visible_certificates(ALL_CERTIFICATES)
        owned_alerts = [(host.owner, alert) async for host in hosts for alert in _per_host_alerts(host, forecast)]
        owned_alerts += await build_token_expiry_alerts(
            self.deps.state.token_index, self.fetches, self.acme_clients, overview.at
        )
        administrator_alerts = []
        alerts_by_owner = defaultdict[str, list[Alert]](list)
        async for owner, alert in CooperativeIterator(owned_alerts):
            dated_alert = _add_outage_time(alert, forecast)
            administrator_alerts.append(dated_alert)
            alerts_by_owner[owner].append(dated_alert)
        requests = await self.approvals.list_all_requests()
        administrator_alerts += await build_approval_alerts(self.approvals, requests, None, overview.at)
        requests_by_owner = await _group_requests_by_involved_owner(requests)
        async for owner, involved in CooperativeIterator(requests_by_owner.items()):
            alerts_by_owner[owner] += await build_approval_alerts(self.approvals, involved, owner.__eq__, overview.at)
        return AlertSnapshot(overview, forecast, administrator_alerts, alerts_by_owner)

    async def summarize_host_alerts(self, access: CertificateAccessFilter, forecast: OutageForecast) -> list[Alert]:
        """Return the most urgent alerts of the visible hosts, for the overview. Raises StorageUnavailable."""
        return summarize_host_alerts(await self.hosts.get_index(access), forecast)

    async def compute_alerts(self, snapshot: AlertSnapshot, owner_filter: OwnerFilter | None) -> dict[str, Alert]:
        """Return the alerts for the owners that match `owner_filter`, or for an administrator (None), by key.

        Alerts that nodes detect about themselves are not included: see `merge_node_alerts`.
        """
        problem_entries = [
            entry
            for entry in snapshot.overview.problems
            if owner_filter is None or owner_filter(entry.certificate.owner)
        ]
        alerts: list[Alert] = []
        alerts += self.tlsa.build_mismatch_alerts(
            lambda certificate: owner_filter is None or owner_filter(certificate.owner)
        )
        alerts += self.shared_names.list_alerts(lambda key: owner_filter is None or owner_filter(key.partition("/")[0]))
        alerts += discovered_certificate_alerts(self.discovery.get_notifications(owner_filter), snapshot.overview.at)
        if owner_filter is None:
            system_alerts = compute_system_alerts(
                self.context, report_issuer_budgets(self.budgets), sees_all=True, is_admin=True
            )
            excluded_keys = (
                _LEADERLESS_ALERT_KEYS
                | {PLAIN_HTTP_ALERT_KEY}
                | {alert.key for alert in node_local_alerts(self.context)}
            )
            alerts += [alert for alert in system_alerts if alert.until is None and alert.key not in excluded_keys]
            alerts += await unrestricted_ca_alerts(self.deps)
            alerts += _long_paused_bulk_operation_alerts(self.forecasts.state.open_operations, snapshot.overview.at)
            unhealthy_issuers = {
                name
                for name, finding in self.context.issuer_findings.all().items()
                if finding.warning or not finding.ok
            }
            problem_entries = [
                entry
                for entry in problem_entries
                if entry.certificate.next_issuer not in unhealthy_issuers
                or entry.condition.cause not in _ISSUER_ALERT_CAUSES
            ]
        alerts = [_add_outage_time(alert, snapshot.forecast) for alert in alerts]
        alerts += await _grouped_certificate_alerts(problem_entries, snapshot.forecast)
        return {alert.key: alert for alert in (*snapshot.select_alerts(owner_filter), *alerts)}


async def _group_requests_by_involved_owner(requests: Sequence[ApprovalRequest]) -> Mapping[str, list[ApprovalRequest]]:
    requests_by_owner = defaultdict[str, list[ApprovalRequest]](list)
    async for request in CooperativeIterator(requests):
        for owner in {request.owner, *request.outstanding_teams}:
            requests_by_owner[owner].append(request)
    return requests_by_owner


def _long_paused_bulk_operation_alerts(operations: Iterable[BulkOperation], now: datetime) -> Iterator[Alert]:
    """Yield an alert for each bulk operation paused for a day: the certificates that it holds eventually expire."""
    for operation in operations:
        since = from_unix_milliseconds(operation.since)
        if operation.state is BulkOperationState.PAUSED and now - since >= timedelta(days=1):
            title = f"Bulk operation {operation.id} is paused"
            page = build_page_url("operation", id=operation.id)
            detail = (
                "Resume or abort the operation. Until then, the certificates that it revokes or rekeys are not renewed."
            )
            yield Alert(
                key=f"operation {operation.id}",
                severity=Severity.WARN,
                title=title,
                detail=detail,
                since=since,
                page=page,
            )


async def _grouped_certificate_alerts(
    problem_entries: Iterable[CatalogueEntry], forecast: OutageForecast
) -> list[Alert]:
    """Return one alert for each CA, or zone at a CA, that lists the causes like the home page.

    Alerts are not keyed by cause, because a certificate can fail for a different reason in each attempt, and expire
    meanwhile. Alerts that share a single cause are sent together.
    """
    groups: dict[tuple[str, ...], list[CertificateProblem]] = defaultdict(list)
    async for entry in CooperativeIterator(problem_entries):
        condition = entry.condition
        if condition.code in HOST_CONDITION_CODES or condition.code in _USER_CAUSED_CODES:
            continue
        is_transient = condition.cure != FailureRecovery.PERSON and (
            condition.failures < _TRANSIENT_FAILURE_THRESHOLD or condition.runbook_key in _ISSUER_ALERT_CAUSES
        )
        if condition.cause and is_transient and condition.severity is not Severity.BAD:
            continue
        issuer = entry.certificate.next_issuer
        kind = "renewal" if condition.code in _RENEWAL_CODES else condition.code
        group_key = issuer_wide_cause(condition, issuer) or (kind, issuer, guess_dns_zone(entry.certificate.domain))
        groups[group_key].append(problem_from_catalogue_entry(entry))
    alerts = []
    async for (kind, issuer, *zones), cases in CooperativeIterator(groups.items()):
        alert = _make_certificate_group_alert(
            " ".join(("certificates", kind, issuer, *zones)), issuer, "".join(zones), cases
        )
        alerts.append(replace(alert, by=forecast.find_first_outage_time((), (case.id.key for case in cases))))
    return alerts


def _make_certificate_group_alert(key: str, issuer: str, zone: str, cases: Sequence[CertificateProblem]) -> Alert:
    causes = group_problems_by_cause(cases)
    first = causes[0]
    same_code_count = sum(case.condition.code is first.condition.code for case in cases)
    if same_code_count > 1:
        in_zone = f" in {zone}" if zone else ""
        subject = f"{same_code_count:,} certificates{in_zone}"
    else:
        subject = first.first.title
    others = f", and {len(cases) - same_code_count:,} more with other problems" if len(cases) > same_code_count else ""
    paragraphs = [
        _describe_problem_group(group, issuer, is_single_certificate=len(cases) == 1)
        for group in causes[:_MAX_CAUSES_PER_ALERT]
    ]
    if len(causes) > _MAX_CAUSES_PER_ALERT:
        paragraphs.append(f"Further causes, not listed here: {len(causes) - _MAX_CAUSES_PER_ALERT}.")
    list_page = build_page_url("certificates", condition=first.condition.code, issuer=issuer)
    return Alert(
        key=key,
        severity=first.condition.severity,
        title=f"{subject}: {_TITLES.get(first.condition.code, 'needs attention')}{others}",
        detail="\n\n".join(paragraphs),
        worse=max((expired_at for case in cases if (expired_at := case.expired) is not None), default=None),
        page=build_certificate_page_url(first.first.about) if len(cases) == 1 else list_page,
        cause=" ".join(first.first.cause) if len(causes) == 1 else "",
        runbook_key=first.condition.runbook_key,
    )


def _describe_problem_group(group: CertificateProblemGroup, issuer: str, *, is_single_certificate: bool) -> str:
    names = [case.title for case in group.cases[:_MAX_NAMES_PER_CAUSE]]
    if group.count > _MAX_NAMES_PER_CAUSE:
        names.append(f"{group.count - _MAX_NAMES_PER_CAUSE:,} more")
    listed = "" if is_single_certificate else f"\n\nCertificates from {issuer}: {', '.join(names)}"
    # A notification has no page around it that says which certificate "it" is.
    expired = f"{group.count:,} certificates have expired." if group.count > 1 else f"{names[0]} has expired."
    sentence = group.condition.sentence.replace(EXPIRED_SENTENCE, expired)
    return f"{sentence}\n{group.condition.advice}".strip() + listed


_TITLES = {
    ConditionCode.EXPIRED: "expired",
    ConditionCode.REVOKED: "revoked because the private key may be compromised",
    ConditionCode.FAILING: "the renewal is failing",
    ConditionCode.LATE: "not renewed in time",
    ConditionCode.KEY_DISCLOSED: "the private key was exposed",
    ConditionCode.NO_ISSUER: "the issuer is not configured",
    ConditionCode.WAITING: "the renewal is delayed",
    ConditionCode.UNKNOWN: "no expiry date",
}


def _per_host_alerts(host: HostStatus, forecast: OutageForecast) -> Iterator[Alert]:
    """Yield the alerts of a single host, which stay the same while other hosts are fixed."""
    for alert in compute_host_alerts([host], forecast):
        yield alert if alert.key.startswith(host.alert_key) else replace(alert, key=host.alert_key)


def _add_outage_time(alert: Alert, forecast: OutageForecast) -> Alert:
    return alert if alert.by else replace(alert, by=forecast.find_first_outage_time([alert.key]))


def merge_node_alerts(alerts_by_node: Iterable[tuple[str, Sequence[Alert]]]) -> Iterator[Alert]:
    """Merge the alerts that nodes report about themselves into one alert for each key, which names the nodes."""
    by_key: dict[str, list[tuple[str, Alert]]] = defaultdict(list)
    for name, alerts in alerts_by_node:
        for alert in alerts:
            by_key[alert.key].append((name, alert))
    for reports in by_key.values():
        names = ", ".join(sorted(name for name, _ in reports))
        yield replace(reports[0][1], title=f"{reports[0][1].title} ({names})")
