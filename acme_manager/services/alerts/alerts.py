"""Collects the active alerts from one list of sources, for the API, the web UI and notifications alike.

A source decides what an audience may see. Viewers see every problem that is notified. Notifications leave out what
resolves without a person, and report each host separately.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from operator import itemgetter
from typing import Any, TypeVar

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.access.approval import ApprovalRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import BulkOperationState
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.cluster import formats
from acme_manager.domain.health.health import rate_outage
from acme_manager.domain.problems.visibility import Reader
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.services.access.approval_alerts import build_approval_alerts
from acme_manager.services.alerts.audience import AlertAudience, OwnerFilter
from acme_manager.services.alerts.certificate_alerts import (
    NotifiedGroup,
    build_certificate_alert,
    group_notified_problems,
)
from acme_manager.services.alerts.discovery_alerts import build_discovery_alerts
from acme_manager.services.alerts.grouping import (
    worst_severity,
)
from acme_manager.services.alerts.host_alerts import build_notified_host_alerts, summarize_host_alerts
from acme_manager.services.alerts.loss_alerts import build_lost_credentials_alerts, build_lost_name_alerts
from acme_manager.services.alerts.node_state import NodeState, ProblemSources
from acme_manager.services.alerts.obstacles import describe_obstacle
from acme_manager.services.alerts.problem_list import ProblemList
from acme_manager.services.alerts.renewal_blockers import RATE_LIMIT_ALERT_PREFIX, TOKEN_ALERT_PREFIX
from acme_manager.services.alerts.rules import find_problems
from acme_manager.services.alerts.system import (
    PLAIN_HTTP_ALERT_KEY,
    compute_system_alerts,
    node_local_alerts,
)
from acme_manager.services.alerts.token_expiry import build_token_expiry_alerts
from acme_manager.services.alerts.unrestricted_cas import unrestricted_ca_alerts
from acme_manager.services.catalogue.views import CatalogueEntry, DashboardOverview
from acme_manager.services.limits.ca_budgets import report_issuer_budgets
from acme_manager.util.concurrency import CooperativeIterator

T = TypeVar("T")

_MAX_PROBLEM_CERTIFICATES = 10_000
LEADERLESS_ALERT_KEYS = frozenset({"leader", "storage"})  # the leader can't see these: see dispatcher.py
_MAX_QUIET_PAUSE = timedelta(days=1)  # of a bulk operation

_AlertsByOwner = Mapping[str, Sequence[Alert]]


class AlertSnapshot(msgspec.Struct, frozen=True):
    """The certificates with problems and the forecast at one time, for one viewer or for all receivers."""

    overview: DashboardOverview
    forecast: OutageForecast
    shared_results: dict[object, Any] = {}

    @property
    def is_complete(self) -> bool:
        """Whether the snapshot contains every certificate that has a problem."""
        return self.overview.problem_count <= len(self.overview.problems)

    async def compute_once(
        self, compute: Callable[[AlertCollector, AlertSnapshot], Awaitable[T]], collector: AlertCollector
    ) -> T:
        """Return a result that all receivers share."""
        if compute not in self.shared_results:
            self.shared_results[compute] = await compute(collector, self)
        result: T = self.shared_results[compute]
        return result


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AlertCollector(ProblemSources):
    """Computes the active alerts from certificates, hosts, tokens, rate limits and cluster health."""

    async def take_snapshot(self) -> AlertSnapshot:
        """Collect the problems of all owners, and the forecast. Raises StorageUnavailable."""
        overview = await self.catalogue.build_overview(ALL_CERTIFICATES, max_problems=_MAX_PROBLEM_CERTIFICATES)
        return AlertSnapshot(overview, await self.forecasts.forecast_visible_certificates(ALL_CERTIFICATES))

    async def compute_alerts(self, snapshot: AlertSnapshot, owner_filter: OwnerFilter | None) -> dict[str, Alert]:
        """Return a receiver's alerts by key: for the owners that match `owner_filter`, or for administrators (None)."""
        alerts = await self.collect(snapshot, AlertAudience(owner_filter=owner_filter, is_receiver=True))
        return {alert.key: alert for alert in alerts}

    async def collect(self, snapshot: AlertSnapshot, audience: AlertAudience) -> list[Alert]:
        """Return the alerts of all sources, each with the time of the outage that it leads to."""
        alerts = list[Alert]()
        for source in _SOURCES:
            found = await source(self, snapshot, audience)
            alerts += [_add_outage_time(alert, snapshot) async for alert in CooperativeIterator(list(found))]
        state = NodeState(
            sources=self,
            scope=audience.access,
            overview=snapshot.overview,
            forecast=snapshot.forecast,
            is_shared=audience.is_receiver,
        )
        problems = ProblemList(await find_problems(state), state.now)
        reader = Reader(**attrs.asdict(audience, recurse=False), is_admin=audience.is_admin)
        for alert in await problems.build_alerts(reader):
            if not reader.is_receiver or any(problem.needs_person for problem in alert.problems):
                alerts.append(alert.summary)
        return alerts

    async def group_notified_certificates(
        self, snapshot: AlertSnapshot, audience: AlertAudience
    ) -> list[NotifiedGroup]:
        """Return the certificates that a receiver is notified of, in one group for each alert."""
        findings = self.context.issuer_findings.all() if audience.sees_all else {}
        alerted_issuers = {name for name, finding in findings.items() if finding.warning or not finding.ok}
        entries = audience.select_by_owner(await snapshot.compute_once(_group_problems_by_owner, self))
        ordered = [entry for _, entry in sorted(entries, key=itemgetter(0))]
        return await group_notified_problems(ordered, alerted_issuers)


def _add_outage_time(alert: Alert, snapshot: AlertSnapshot) -> Alert:
    """Add the time of the outage. An alert is as critical as the health of the certificates that it affects."""
    outage_at = alert.by or snapshot.forecast.find_first_outage_time([alert.key])
    if outage_at is None:
        return alert
    severity = worst_severity([alert.severity, rate_outage(outage_at, snapshot.overview.at)])
    return replace(alert, by=outage_at, severity=severity)


async def _list_system_alerts(
    collector: AlertCollector, _snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if audience.is_receiver and not audience.sees_all:  # only administrators can fix these problems
        return ()
    context = collector.context
    budgets = report_issuer_budgets(collector.budgets) if audience.sees_all else {}
    alerts = compute_system_alerts(context, budgets, sees_all=audience.sees_all, is_admin=audience.is_admin)
    if not audience.is_admin:
        return alerts
    own_keys = {alert.key for alert in node_local_alerts(context)}
    if audience.is_receiver:
        published = collector.node_alerts.list_alerts_of_all_nodes()
        excluded_keys = {*LEADERLESS_ALERT_KEYS, PLAIN_HTTP_ALERT_KEY, *own_keys}
        return [*(alert for alert in alerts if alert.until is None and alert.key not in excluded_keys), *published]
    published = collector.node_alerts.list_lasting_alerts_of_other_nodes()
    return [*alerts, *(alert for alert in published if alert.key not in own_keys)]


async def _list_certificate_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if not audience.is_receiver:  # viewers get the same problems as groups with actions: see grouping.py
        return ()
    groups = await collector.group_notified_certificates(snapshot, audience)
    return [build_certificate_alert(group, snapshot.forecast) async for group in CooperativeIterator(groups)]


async def _group_problems_by_owner(
    _collector: AlertCollector, snapshot: AlertSnapshot
) -> Mapping[str, Sequence[tuple[int, CatalogueEntry]]]:
    """Return the certificates with problems by owner, each with its place in the order of urgency."""
    by_owner = defaultdict[str, list[tuple[int, CatalogueEntry]]](list)
    async for place, entry in CooperativeIterator(enumerate(snapshot.overview.problems)):
        by_owner[entry.certificate.owner].append((place, entry))
    return by_owner


async def _list_rate_limit_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    """Return an alert for each issuer whose rate limits will let certificates expire."""
    issuers = collector.context.settings.issuers if audience.is_admin else {}
    keys = (f"{RATE_LIMIT_ALERT_PREFIX}{name}" for name in issuers)
    return [
        replace(describe_obstacle(key), key=f"forecast {key}", by=snapshot.forecast.find_first_outage_time([key]))
        for key in keys
        if key in snapshot.forecast.obstacles
    ]


async def _list_shared_name_alerts(
    collector: AlertCollector, _snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    def is_visible(key: str) -> bool:
        certificate = collector.deps.state.certificates.get(key)
        return certificate is not None and audience.covers(certificate)

    return collector.shared_names.list_alerts(is_visible)


async def _list_dane_alerts(
    collector: AlertCollector, _snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    return collector.tlsa.build_mismatch_alerts(audience.covers)


async def _list_endpoint_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if audience.is_public:
        return ()
    if audience.is_receiver:
        return audience.select_by_owner(await snapshot.compute_once(_build_all_endpoint_alerts, collector))
    return audience.select_by_owner(await collector.endpoints.build_alerts(audience.access))


async def _build_all_endpoint_alerts(collector: AlertCollector, _snapshot: AlertSnapshot) -> _AlertsByOwner:
    return await collector.endpoints.build_alerts(ALL_CERTIFICATES)


async def _list_discovery_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if audience.is_public:
        return ()
    new = collector.discovery.list_new_certificates(audience.owner_filter)
    if new and audience.access.is_restricted:
        new = await collector.discovery.filter_by_access(audience.access, new)
    scopes = [audience.access]
    if audience.is_receiver and audience.owner_filter is not None:
        owners = await snapshot.compute_once(_list_possible_discovery_owners, collector)
        scopes = [CertificateAccessFilter(owner) for owner in filter(audience.owner_filter, owners)]
    expiring = {}
    for access in scopes:
        entries, problems = await collector.discovered_expiry.find_expiring(access)
        expiring.update({problem.id: (entry, problem) for entry, problem in zip(entries, problems, strict=True)})
    alerts = build_discovery_alerts(new, expiring.values(), snapshot.overview.at)
    return alerts if audience.is_receiver else [replace(alert, until=None) for alert in alerts]


async def _list_possible_discovery_owners(collector: AlertCollector, _snapshot: AlertSnapshot) -> Sequence[str]:
    """Return the owners that may see an expiring discovered certificate: by name, as reporter or by assignment."""
    entries, _ = await collector.discovered_expiry.find_expiring(ALL_CERTIFICATES)
    if not entries:
        return ()
    reporters = {seen.owner async for entry in CooperativeIterator(entries) for seen in entry.seen if seen.owner}
    assigned = {entry.assigned_owner async for entry in CooperativeIterator(entries)} - {""}
    state = collector.deps.state
    return sorted({*state.certificates.owners(), *state.teams.keys(), *reporters, *assigned})


async def _list_approval_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    approvals = collector.approvals
    if audience.participant is not None:
        requests = await approvals.list_visible_requests(audience.participant)
    elif audience.is_admin:
        requests = await approvals.list_all_requests()
    elif audience.is_receiver:
        requests = list(audience.select_by_owner(await snapshot.compute_once(_group_requests_by_owner, collector)))
    else:
        return ()
    return await build_approval_alerts(approvals, requests, audience.owner_filter, snapshot.overview.at)


async def _group_requests_by_owner(
    collector: AlertCollector, _snapshot: AlertSnapshot
) -> Mapping[str, Sequence[ApprovalRequest]]:
    """Return the approval requests that each owner has made, or has to decide."""
    by_owner = defaultdict[str, list[ApprovalRequest]](list)
    async for request in CooperativeIterator(await collector.approvals.list_all_requests()):
        for owner in {request.owner, *request.outstanding_teams}:
            by_owner[owner].append(request)
    return by_owner


async def _list_unrestricted_ca_alerts(
    collector: AlertCollector, _snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    return await unrestricted_ca_alerts(collector.deps) if audience.is_admin else ()


async def _list_loss_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if audience.is_public:
        return ()
    of_owners = audience.select_by_owner(await snapshot.compute_once(_build_lost_name_alerts, collector))
    alerts = [alert for certificate, alert in of_owners if audience.access.covers(certificate)]
    if audience.is_admin:
        alerts += await build_lost_credentials_alerts(collector.deps)
    return alerts


async def _build_lost_name_alerts(
    collector: AlertCollector, _snapshot: AlertSnapshot
) -> Mapping[str, Sequence[tuple[Certificate, Alert]]]:
    return await build_lost_name_alerts(collector.deps)


async def _list_acme_client_alerts(
    collector: AlertCollector, _snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    count = collector.acme_clients.count_accounts_awaiting_approval() if audience.is_admin else 0
    if not count:
        return ()
    title = "1 ACME client is pending approval" if count == 1 else f"{count:,} ACME clients are pending approval"
    return [Alert(key="ACME clients", severity=Severity.WARN, title=title, page="acme-clients", action="Review")]


async def _list_bulk_operation_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    """Return an alert for each bulk operation paused for a day: the certificates that it holds eventually expire.

    An operation for compromised keys gets a critical alert at once, because a restore pauses operations unasked.
    """
    operations = collector.deps.state.open_operations if audience.is_admin else ()
    detail = "Resume or abort the operation. Until then, the certificates that it revokes or rekeys are not renewed."
    return [
        Alert(
            key=f"operation {operation.id}",
            severity=Severity.BAD if operation.reason is RevocationReason.keyCompromise else Severity.WARN,
            title=f"Bulk operation {operation.id} is paused",
            detail=detail,
            since=from_unix_milliseconds(operation.since),
            page=build_page_url("operation", id=operation.id),
        )
        for operation in operations
        if operation.state is BulkOperationState.PAUSED
        and (
            operation.reason is RevocationReason.keyCompromise
            or snapshot.overview.at - from_unix_milliseconds(operation.since) >= _MAX_QUIET_PAUSE
        )
    ]


async def _list_host_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if audience.is_receiver:
        return audience.select_by_owner(await snapshot.compute_once(_build_alerts_per_host, collector))
    return summarize_host_alerts(await collector.hosts.get_index(audience.access), snapshot.forecast)


async def _build_alerts_per_host(collector: AlertCollector, snapshot: AlertSnapshot) -> _AlertsByOwner:
    """Return the alerts of single hosts, which stay the same while other hosts are fixed."""
    can_store_parts = collector.deps.ring.get_data_format() >= formats.ALERT_PARTS
    by_owner = defaultdict[str, list[Alert]](list)
    async for host in CooperativeIterator(await collector.hosts.list_hosts_needing_attention(ALL_CERTIFICATES)):
        for alert in build_notified_host_alerts(host, snapshot.forecast):
            by_owner[host.owner].append(alert if can_store_parts else replace(alert, parts=()))
    return by_owner


async def _list_token_alerts(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> Iterable[Alert]:
    if audience.is_public:
        return ()
    alerts = audience.select_by_owner(await snapshot.compute_once(_build_token_alerts, collector))
    if audience.only_token_id is None:
        return alerts
    key = f"{TOKEN_ALERT_PREFIX}{audience.only_token_id}"
    return [replace(alert, page="") for alert in alerts if alert.key == key]


async def _build_token_alerts(collector: AlertCollector, snapshot: AlertSnapshot) -> _AlertsByOwner:
    by_owner = defaultdict[str, list[Alert]](list)
    for owner, alert in await build_token_expiry_alerts(
        collector.deps.state.token_index, collector.fetches, collector.acme_clients, snapshot.overview.at
    ):
        by_owner[owner].append(replace(alert, owner=owner))
    return by_owner


_SOURCES: Sequence[Callable[[AlertCollector, AlertSnapshot, AlertAudience], Awaitable[Iterable[Alert]]]] = (
    _list_system_alerts,
    _list_rate_limit_alerts,
    _list_shared_name_alerts,
    _list_dane_alerts,
    _list_endpoint_alerts,
    _list_discovery_alerts,
    _list_approval_alerts,
    _list_unrestricted_ca_alerts,
    _list_loss_alerts,
    _list_acme_client_alerts,
    _list_bulk_operation_alerts,
    _list_host_alerts,
    _list_token_alerts,
    _list_certificate_alerts,
)
