"""Finds the problems that exist only because a clock is wrong: they would not exist at the other clocks' time."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.clock_skew import CLOCK_ATTRIBUTE, TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.endpoints.state import OVERDUE_AFTER_SECONDS, EndpointProblemCode
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.server.services.hosts.reports.record import OFFLINE_AFTER
from acme_manager.server.services.hosts.status.faults import HostFault, HostFaultKind
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.token_expiry import TokenExpiry
from acme_manager.server.services.runtime.background_tasks import WorkerRun


class ClockCauses:
    """Every node reports a skew between two clocks, but a node's own clock is wrong only if most clocks disagree."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._offsets = state.sources.context.dependencies.clock_offsets
        self._own_error = timedelta(seconds=_estimate_own_error(self._offsets.values()))

    def find_cause(self, problem: Problem) -> str:
        """Return the key of the clock's problem if the skew explains a problem; otherwise an empty string."""
        if isinstance(problem.facts, WorkerRun):
            is_explained = self._is_punctual_by_own_clock(problem.facts)
        else:
            is_explained = bool(self._own_error) and self._is_absent_at(problem, self._state.now - self._own_error)
        return CLOCK_ATTRIBUTE if is_explained else ""

    def _is_punctual_by_own_clock(self, run: WorkerRun) -> bool:
        offset = self._offsets.get(run.node, self._own_error.total_seconds())
        if run.error or offset <= TOLERATED_CLOCK_SKEW_SECONDS:
            return False
        return not run.is_overdue(self._state.now - timedelta(seconds=offset))

    def _is_absent_at(self, problem: Problem, time: datetime) -> bool:
        facts = problem.facts
        if isinstance(facts, CertificateCase):
            return self._is_certificate_fine_at(facts, time)
        if isinstance(facts, HostFault):
            return _is_host_fine_at(facts, time)
        if isinstance(facts, EndpointStatus) and problem.code == EndpointProblemCode.NOT_CHECKED:
            return time.timestamp() < facts.state.checked_at + OVERDUE_AFTER_SECONDS
        if isinstance(facts, TokenExpiry):
            return not facts.needs_alert(time)
        backup = self._state.sources.context.last_backup.timer_record
        return problem.code == "backup" and backup is not None and not backup.is_overdue(time)

    def _is_certificate_fine_at(self, case: CertificateCase, time: datetime) -> bool:
        if case.condition.cause or not case.has_certificate:
            return case.condition.runbook_key == "TSIG clock" and self._state.sources.deps.ring.is_leader()
        return not self._state.sources.catalogue.evaluate_condition_at(case.about, time).severity.needs_attention


def _is_host_fine_at(facts: HostFault, time: datetime) -> bool:
    if facts.kind is HostFaultKind.CRL:
        return all(time < crl.warning_at for crl in facts.host.crls if crl.issuer in facts.details)
    if facts.kind is HostFaultKind.UNREPORTED:
        return time < facts.host.oldest_report_at + OFFLINE_AFTER
    return facts.kind is HostFaultKind.OFFLINE and time < facts.host.reported + OFFLINE_AFTER


def _estimate_own_error(offsets: Collection[float]) -> float:
    """Return by how many seconds this node is ahead of most other clocks, at least; 0.0 without such a majority."""
    ahead = [offset for offset in offsets if offset > TOLERATED_CLOCK_SKEW_SECONDS]
    behind = [offset for offset in offsets if offset < -TOLERATED_CLOCK_SKEW_SECONDS]
    disagreeing = max(ahead, behind, key=len)
    return min(disagreeing, key=abs) if 2 * len(disagreeing) > len(offsets) else 0.0
