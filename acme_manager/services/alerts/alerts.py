"""Collects the active alerts from one list of sources, for the API, the web UI and notifications alike.

A source decides what an audience may see. Viewers see every problem that is notified. Notifications leave out what
resolves without a person, and report each host separately.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, TypeVar

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.cluster import formats
from acme_manager.domain.health.health import rate_outage
from acme_manager.domain.problems.visibility import Reader
from acme_manager.services.alerts.audience import AlertAudience, OwnerFilter
from acme_manager.services.alerts.certificate_alerts import (
    NotifiedGroup,
    build_certificate_alert,
    group_notified_problems,
)
from acme_manager.services.alerts.grouping import (
    worst_severity,
)
from acme_manager.services.alerts.host_alerts import build_notified_host_alerts, summarize_host_alerts
from acme_manager.services.alerts.node_state import NodeState, ProblemSources
from acme_manager.services.alerts.problem_list import ProblemList
from acme_manager.services.alerts.rules import find_problems
from acme_manager.services.catalogue.views import CatalogueEntry, DashboardOverview
from acme_manager.util.concurrency import CooperativeIterator

T = TypeVar("T")

_MAX_PROBLEM_CERTIFICATES = 10_000
LEADERLESS_ALERT_KEYS = frozenset({"leader", "storage"})  # the leader can't see these: see dispatcher.py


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


_SOURCES: Sequence[Callable[[AlertCollector, AlertSnapshot, AlertAudience], Awaitable[Iterable[Alert]]]] = (
    _list_endpoint_alerts,
    _list_host_alerts,
    _list_certificate_alerts,
)
