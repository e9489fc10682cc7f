"""Finds the causes among the problems of the cluster, its storage and its workers."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.domain.alerts.problem import Problem
from acme_manager.server.embedded_storage.decisions import CLUSTER_COMPONENT
from acme_manager.server.services.limits.ca_budgets import IssuerBudget
from acme_manager.server.services.monitoring.alerts.health.renewal_blockers import RATE_LIMIT_ALERT_PREFIX
from acme_manager.server.services.monitoring.alerts.system import NO_LEADER_ALERT_KEY, SystemAlertContext
from acme_manager.server.services.runtime.background_tasks import WorkerRun

_STORAGE = "storage"
_STORAGE_PROGRAM = "storage program"
_UNREACHABLE_LEADER = "leader elsewhere"
_STORAGE_FAILURE_CODES = frozenset({"cluster without storage", "login refused", "rights", "private CA unavailable"})


@attrs.frozen(eq=False, repr=False)
class InstallationCauses:
    """Each `find` method returns the key of an active problem, or an empty string."""

    problems: Mapping[str, Problem]  # by key
    context: SystemAlertContext

    def find_active(self, *keys: str) -> str:
        """Return the first key that has a problem."""
        return next((key for key in keys if key in self.problems), "")

    def find_cause(self, problem: Problem) -> str:
        """Return the cause of a problem of the installation."""
        if isinstance(problem.facts, WorkerRun):
            return self._find_worker_cause(problem.facts)
        if problem.key == _STORAGE:
            return self._find_storage_cause()
        if problem.code in _STORAGE_FAILURE_CODES:
            return self.find_active(_STORAGE)
        if problem.code in {"node", CLUSTER_COMPONENT}:  # the advice for a lost quorum covers all missing nodes
            return self._find_lost_quorum()
        if problem.key == "forwarding" and self._is_failing_here(problem.key):
            return self.find_active(_UNREACHABLE_LEADER, NO_LEADER_ALERT_KEY)
        if problem.code == "insufficient limits":
            return self._find_account_pause(problem.names[0])
        return ""

    def _find_worker_cause(self, run: WorkerRun) -> str:
        if not run.error:
            return self.find_active(f"node {run.node}", f"storage of {run.node}")
        if run.cause not in {_STORAGE, "cluster"}:
            return ""
        blocker = self.find_active(f"storage of {run.node}", _STORAGE, NO_LEADER_ALERT_KEY)
        if not blocker and run.cause == "cluster":
            return self.find_active(_UNREACHABLE_LEADER)
        return blocker

    def _find_storage_cause(self) -> str:
        if self._is_failing_here(_STORAGE_PROGRAM):
            return self.find_active(_STORAGE_PROGRAM)
        if self._is_failing_here(CLUSTER_COMPONENT):  # embedded storage runs on the same nodes
            return self._find_lost_quorum()
        return ""

    def _find_lost_quorum(self) -> str:
        problem = self.problems.get(NO_LEADER_ALERT_KEY)
        return problem.key if problem is not None and problem.code == "quorum" else ""

    def _find_account_pause(self, issuer: str) -> str:
        problem = self.problems.get(RATE_LIMIT_ALERT_PREFIX + issuer)
        if problem is None or not isinstance(problem.facts, IssuerBudget):
            return ""
        return problem.key if problem.facts.without_names().pauses else ""

    def _is_failing_here(self, dependency: str) -> bool:
        return bool(self.context.dependencies.latest_results().get(dependency))
