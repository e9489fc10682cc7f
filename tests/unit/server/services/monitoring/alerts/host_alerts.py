"""Computes the alerts of hosts without a node."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.status.evaluator import HostState, HostStatus
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.alerts.rules.host_alerts import build_problems_of_host, limit_host_alerts


async def list_hosts_needing_attention(hosts: HostCatalogue) -> list[HostStatus]:
    return [
        row.status
        for row in (await hosts.get_index(ALL_CERTIFICATES)).by_state.get(None)
        if row.state is not HostState.OK
    ]


async def compute_host_alerts(hosts: Iterable[HostStatus]) -> list[Alert]:
    """Return an administrator's alerts about these hosts, without a forecast, the most severe first."""
    problems = [
        problem
        for host in hosts
        for group in build_problems_of_host(host, ALL_CERTIFICATES, None).values()
        for problem in group
    ]
    problems.sort(key=lambda problem: (problem.facts.kind, problem.facts.rank))  # like the index
    alerts = await ProblemList(problems, datetime.fromtimestamp(0, UTC)).build_alerts(Reader())
    return sorted((alert.summary for alert in limit_host_alerts(alerts)), key=lambda alert: alert.severity.rank)
