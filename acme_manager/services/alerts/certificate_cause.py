"""Finds the cause of one certificate's status, without a pass over other certificates or hosts."""

from __future__ import annotations

from datetime import datetime

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.forecast import NEVER, OutageForecast
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.health.status import select_main_reason
from acme_manager.domain.problems.problem import Problem
from acme_manager.services.alerts.grouping import CertificateProblem
from acme_manager.services.alerts.node_state import NodeState, ProblemSources
from acme_manager.services.alerts.problem_list import ProblemList
from acme_manager.services.alerts.rules import RENEWAL_RULES, find_problems
from acme_manager.services.catalogue.views import CatalogueEntry, DashboardOverview


async def find_renewal_cause(sources: ProblemSources, entry: CatalogueEntry, now: datetime) -> Problem | None:
    """Return the root problem that makes a certificate's renewal fail, now or later; None if none is known."""
    if not entry.health.reasons:
        return None
    state = NodeState(
        sources=sources,
        scope=CertificateAccessFilter(entry.certificate.owner),
        overview=_build_overview(entry, now),
        forecast=OutageForecast(at=now.timestamp(), next_start=NEVER),
    )
    found = ProblemList(await find_problems(state, RENEWAL_RULES), now)
    reason = select_main_reason(entry.health)
    for problem in found.problems:
        causes = found.list_causes(problem)
        if reason.code == ReasonCode.RENEWAL_BLOCKED and problem.key == reason.alert_key:
            return causes[0] if causes else problem
        if causes and isinstance(problem.facts, CertificateProblem):
            return causes[0]
    return None


def _build_overview(entry: CatalogueEntry, now: datetime) -> DashboardOverview:
    problems = [entry] if entry.condition.severity.needs_attention else []
    return DashboardOverview(
        at=now,
        total=1,
        seen=0,
        counts={},
        problems=problems,
        problem_count=len(problems),
        attention_count=1,
        failed_renewal_count=0,
        requests=(),
        following=(),
        running=(),
        days=(),
    )
