"""Finds the cause of one certificate's status, without a pass over other certificates or hosts."""

from __future__ import annotations

from datetime import datetime

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.health.status import select_main_reason
from acme_manager.domain.problems.problem import Problem
from acme_manager.domain.problems.visibility import Reader
from acme_manager.services.alerts.grouping import CertificateProblem, iter_cases
from acme_manager.services.alerts.node_state import NodeState, ProblemSources
from acme_manager.services.alerts.problem_list import ProblemList
from acme_manager.services.alerts.rules import link_problems, run_rules
from acme_manager.services.catalogue.views import CatalogueEntry


async def find_renewal_cause(sources: ProblemSources, entry: CatalogueEntry, now: datetime) -> Problem | None:
    """Return the root problem that makes a certificate's renewal fail, now or later; None if none is known."""
    if not entry.health.reasons:
        return None
    cases = list(iter_cases([entry])) if entry.condition.severity.needs_attention else []
    owner = Reader(access=CertificateAccessFilter(entry.certificate.owner), is_admin=False)
    state = NodeState(sources=sources, reader=owner, now=now, cases=cases)
    by_rule = await run_rules(state, lambda rule: not rule.is_large)
    found = ProblemList(await link_problems(by_rule, state), now)
    reason = select_main_reason(entry.health)
    for problem in found.problems:
        causes = found.list_causes(problem)
        if reason.code == ReasonCode.RENEWAL_BLOCKED and problem.key == reason.alert_key:
            return causes[0] if causes else problem
        if causes and isinstance(problem.facts, CertificateProblem):
            return causes[0]
    return None
