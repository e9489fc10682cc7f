"""Finds the cause and the fix of one certificate's status, without a pass over other certificates or hosts."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.problem import Fix, FixStep, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.health.status import select_main_reason
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import prepend_blocker, prepend_steps
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase, iter_cases
from acme_manager.server.services.monitoring.alerts.node_state import NodeState, ProblemSources
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.alerts.rules.registry import link_problems, run_rules
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry


class Diagnosis(NamedTuple):
    """The root problem that makes a certificate's renewal fail, now or later, and the fix of its status."""

    cause: Problem | None
    fix: Fix


async def diagnose_certificate(sources: ProblemSources, entry: CatalogueEntry, now: datetime) -> Diagnosis:
    """Combine the fixes of a certificate's own problem, of its cause and of its hosts, the most urgent first."""
    found = await _find_problems(sources, entry, now)
    fix = next((problem.fix for problem in found.problems if isinstance(problem.facts, CertificateCase)), Fix())
    cause = _find_cause(found, entry) if entry.health.reasons else None
    if cause is not None:
        fix = prepend_blocker(fix, cause, entry.certificate.next_issuer)
    has_outdated_copy = any(reason.code == ReasonCode.COPY_OUTDATED for reason in entry.health.reasons)
    if entry.condition.severity is not Severity.BAD and entry.health.reasons and select_main_reason(entry.health).host:
        fix = prepend_steps(fix, FixStep.VIEW_HOSTS)
    elif entry.deployment.severity.needs_attention or has_outdated_copy:
        fix = replace(fix, steps=(*fix.steps, FixStep.VIEW_HOSTS))
    return Diagnosis(cause, fix)


async def _find_problems(sources: ProblemSources, entry: CatalogueEntry, now: datetime) -> ProblemList:
    if not (entry.health.reasons or entry.condition.severity.needs_attention):
        return ProblemList((), now)
    cases = list(iter_cases([entry]))
    owner = Reader(access=CertificateAccessFilter(entry.certificate.owner), is_admin=False)
    state = NodeState(sources=sources, reader=owner, now=now, cases=cases)
    by_rule = await run_rules(state, lambda rule: not rule.is_large)
    return ProblemList(await link_problems(by_rule, state), now)


def _find_cause(found: ProblemList, entry: CatalogueEntry) -> Problem | None:
    reason = select_main_reason(entry.health)
    for problem in found.problems:
        causes = found.list_causes(problem)
        if reason.code == ReasonCode.RENEWAL_BLOCKED and problem.key == reason.alert_key:
            return causes[0] if causes else problem
        if causes and isinstance(problem.facts, CertificateCase):
            return causes[0]
    return None
