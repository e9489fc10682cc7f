"""Computes the list of problems, from which alerts, health, metrics and renewal blockers follow."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import NamedTuple

import attrs
import trio

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.visibility import OwnerFilter, Reader
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.health.health import HealthTotals
from acme_manager.server.services.activity.attempts import RUNNING
from acme_manager.server.services.monitoring.alerts.grouping import iter_cases
from acme_manager.server.services.monitoring.alerts.health.blocked_renewals import add_blocked_renewals
from acme_manager.server.services.monitoring.alerts.health.forecasts import build_forecast
from acme_manager.server.services.monitoring.alerts.health.health_report import HealthReport, build_health_report
from acme_manager.server.services.monitoring.alerts.node_state import NodeState, ProblemSources
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.alerts.rule import FAILED_RULE_CODE, Effect
from acme_manager.server.services.monitoring.alerts.rules.registry import (
    LOCAL_RULE,
    ProblemsByRule,
    link_problems,
    run_rules,
)
from acme_manager.server.services.monitoring.catalogue.problem_selection import MAX_PROBLEMS
from acme_manager.server.services.monitoring.catalogue.views import DashboardOverview


class Assessment(NamedTuple):
    """The problems of one scope, and the figures that follow from them."""

    problems: ProblemList
    totals: HealthTotals
    forecast: OutageForecast


class AlertCollector(ProblemSources):
    """Runs the rules on the services of this node. The queries raise Unavailable, as while the node starts."""

    async def exchange_node_problems(self) -> None:
        """Publish this node's own problems, and note those of other nodes. This also works while the node starts."""
        own = await LOCAL_RULE.run(NodeState(sources=self, reader=Reader(), now=self.deps.clock.now()))
        self.node_alerts.exchange(own, trio.current_time())

    async def list_blocking_problems(self) -> Sequence[Problem]:
        """Return the problems that stop renewals."""
        state = NodeState(sources=self, reader=Reader(), now=self.deps.clock.now())
        found = await run_rules(state, lambda rule: rule.effect is Effect.BLOCKS_RENEWALS)
        return [problem for problem in chain(*found.values()) if problem.blocks]

    async def list_hidden_alert_keys(self) -> set[str]:
        """Return the keys of alerts that may be missing from the list of problems without being resolved."""
        keys = await self.endpoints.list_unverified_alert_keys()
        keys.update(self.node_alerts.list_all_keys())
        return keys

    def is_fault_on_host_unobservable(self, alert_key: str) -> bool:
        """Return True for the alert of a reported fault, while the host can't show whether the fault is over."""
        return self.hosts.is_fault_unobservable(alert_key)

    def is_ordering(self, id: CertificateId) -> bool:
        """Return True while an order runs, which takes the place of the problem of a failed request."""
        return any(attempt.get("outcome") == RUNNING for attempt in self.attempts.latest_attempts(id)[:1])

    def is_alert_of_dismissed_host(self, alert_key: str) -> bool:
        """Return whether an alert is about a host that has been dismissed."""
        return self.hosts.is_alert_of_dismissed_host(alert_key)

    async def report_health(self, reader: Reader) -> HealthReport:
        """Return the health that a reader sees, without running the rules that have no effect on health."""
        state = NodeState(sources=self, reader=reader, now=self.deps.clock.now())
        _, health = await _run_health_rules(state)
        return health

    async def assess(self, reader: Reader, overview: DashboardOverview) -> Assessment:
        """Return the problems of a viewer's scope. `overview` covers the same scope."""
        return await _assess(NodeState(sources=self, reader=reader, now=overview.at), overview)

    async def list_all_problems(self, has_receiver: OwnerFilter = lambda _owner: True) -> ProblemList:
        """Return the list that all receivers share."""
        overview = await self.catalogue.build_overview(ALL_CERTIFICATES, max_problems=MAX_PROBLEMS)
        state = NodeState(sources=self, reader=Reader(is_receiver=True), now=overview.at, has_receiver=has_receiver)
        return (await _assess(state, overview)).problems


async def _run_health_rules(state: NodeState) -> tuple[ProblemsByRule, HealthReport]:
    found = await run_rules(state, lambda rule: rule.effect is not None)
    return found, await build_health_report(state, list(chain(*found.values())))


async def _assess(state: NodeState, overview: DashboardOverview) -> Assessment:
    found, health = await _run_health_rules(state)
    cases = [case async for case in CooperativeIterator(iter_cases(overview.problems, overview.requests))]
    forecast = await build_forecast(state.sources, health)
    state = attrs.evolve(state, cases=cases, unhealthy_rows=health.certificates, forecast=forecast)
    remaining = await run_rules(state, lambda rule: rule not in found)
    problems = await link_problems({**found, **remaining}, state)
    has_failed_rule = any(problem.code == FAILED_RULE_CODE for problem in problems)
    is_complete = not has_failed_rule and overview.problem_count <= len(overview.problems)
    listed = await add_blocked_renewals(
        ProblemList(problems, state.now, is_complete), health.certificates, state.forecast
    )
    return Assessment(listed, health.totals, state.forecast)
