"""Gives each problem its cause, if there is evidence for one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.advice import build_text_steps
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.server.services.hosts.status.faults import HostFault
from acme_manager.server.services.monitoring.alerts.causes.clock import ClockCauses
from acme_manager.server.services.monitoring.alerts.causes.deployments import DeploymentCauses
from acme_manager.server.services.monitoring.alerts.causes.installation import InstallationCauses
from acme_manager.server.services.monitoring.alerts.causes.orders import OrderCauses
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import BlockerFixes, CertificateFixes
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.health.failed_renewal_tests import (
    ClosedPort,
    CutOffRelay,
    PredictedFailure,
)
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.key_holder_alerts import (
    LOST_HOLDER_CODE,
    SilentKeyHolder,
)

_RETRY_ADVICE = "The cause of this failure is no longer detected. Retry now, or wait for the next automatic attempt."
_REPEAT_ADVICE = "The cause of this failure is no longer detected. Repeat the request."


async def link_causes(problems: Sequence[Problem], state: NodeState) -> list[Problem]:
    """Return the problems in the same order, with `caused_by`, `awaits_retry`, and one `group` for an outage."""
    installation = InstallationCauses({problem.key: problem for problem in problems}, state.sources.context)
    clock = ClockCauses(state)
    orders = OrderCauses(installation, state)
    fixes = CertificateFixes(state.sources)
    blocker_fixes = BlockerFixes(installation.problems, state.sources.context)
    deployments = DeploymentCauses(installation)
    lost_holder_keys = dict[str, str]()  # the keys of problems, by the certificate's key
    async for problem in CooperativeIterator(problems):
        deployments.add_possible_cause(problem)
        if problem.code == LOST_HOLDER_CODE and problem.subject.ref is not None:
            lost_holder_keys[problem.subject.ref.name] = problem.key

    def link(problem: Problem) -> Problem:
        cause = (
            problem.caused_by
            or clock.find_cause(problem)
            or _find_lost_holder(problem, lost_holder_keys)
            or _find_cause(problem, installation, orders, deployments)
        )
        if cause:
            return replace(problem, caused_by=cause)
        if isinstance(problem.facts, CertificateCase):
            case = problem.facts
            problem = replace(problem, fix=blocker_fixes.prepend_to(problem.fix, case))
            if fixes.is_cause_fixed(case):
                is_automatic = case.condition.code is not ConditionCode.REQUEST_FAILED
                advice = _RETRY_ADVICE if is_automatic else _REPEAT_ADVICE
                case = replace(case, condition=replace(case.condition, runbook_key="", steps=build_text_steps(advice)))
                return replace(problem, facts=case, awaits_retry=is_automatic and orders.can_wait_for_retry(case))
            return replace(problem, group=orders.find_shared_group(case) or problem.group)
        return problem

    return [link(problem) async for problem in CooperativeIterator(problems)]


def _find_cause(
    problem: Problem, installation: InstallationCauses, orders: OrderCauses, deployments: DeploymentCauses
) -> str:
    facts = problem.facts
    match facts:
        case HostFault():
            cause = deployments.find_host_cause(facts)
        case CertificateCase():
            cause = orders.find_cause(facts) or deployments.find_failed_order_cause(facts)
        case EndpointStatus():
            cause = deployments.find_endpoint_cause(problem.code, facts)
        case CutOffRelay():
            cause = deployments.find_unreachable_agent(facts.owner, facts.host)
        case SilentKeyHolder():
            cause = deployments.find_stopped_agent(facts.owner, facts.host)
        case ClosedPort():
            cause = deployments.find_closed_port_cause(facts)
        case PredictedFailure():
            owner = problem.subject.ref.owner if problem.subject.ref else ""
            cause = deployments.find_lost_route_cause(owner, facts) or installation.find_cause(problem)
        case _:
            cause = installation.find_cause(problem)
    return cause


def _find_lost_holder(problem: Problem, lost_holder_keys: Mapping[str, str]) -> str:
    """Return the key of the problem about a lost key holder, which must not hide a revocation or a leaked key."""
    case = problem.facts
    if not isinstance(case, CertificateCase) or case.condition.code in URGENT_REPLACEMENT_CODES:
        return ""
    return lost_holder_keys.get(case.id.key, "")
