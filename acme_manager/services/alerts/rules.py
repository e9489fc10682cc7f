"""Registers the rules that find problems, and runs them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from acme_manager.domain.problems.problem import Problem
from acme_manager.services.alerts import system
from acme_manager.services.alerts.approval_alerts import find_approval_requests, find_pending_acme_clients
from acme_manager.services.alerts.causes.linker import link_causes
from acme_manager.services.alerts.certificate_alerts import find_certificate_problems
from acme_manager.services.alerts.discovery_alerts import find_discovered_certificates
from acme_manager.services.alerts.endpoint_alerts import find_endpoint_problems
from acme_manager.services.alerts.host_alerts import find_host_problems
from acme_manager.services.alerts.identities import find_unrequested_identities
from acme_manager.services.alerts.loss_alerts import find_lost_credentials, find_lost_names
from acme_manager.services.alerts.node_state import NodeState, Rule
from acme_manager.services.alerts.operation_alerts import find_paused_operations
from acme_manager.services.alerts.rate_limit_alerts import find_exhausted_rate_limits, find_insufficient_rate_limits
from acme_manager.services.alerts.token_expiry import find_expiring_tokens
from acme_manager.services.alerts.unrestricted_cas import find_unrestricted_cas


def _from_state(find: Callable[[NodeState], Iterable[Problem]]) -> Rule:
    """Return the rule for a function that never waits."""

    async def rule(state: NodeState) -> Iterable[Problem]:
        return find(state)

    return rule


def _from_context(find: Callable[[system.SystemAlertContext], Iterable[Problem]]) -> Rule:
    """Return the rule for a function that reads only the state of the installation."""
    return _from_state(lambda state: find(state.sources.context))


def _in_full_scope(rule: Rule) -> Rule:
    """Return a rule that an owner's request skips, because the problems neither concern owners nor cause theirs."""

    async def scoped_rule(state: NodeState) -> Iterable[Problem]:
        return await rule(state) if state.scope.owner is None else ()

    return scoped_rule


async def _find_node_problems(state: NodeState) -> Iterable[Problem]:
    own = system.find_local_problems(state.sources.context)
    return state.sources.node_alerts.merge_problems(own, is_shared=state.is_shared)


RULES: Sequence[Rule] = (
    _from_context(system.find_issuance_blockers),
    _from_context(system.find_issuer_problems),
    _from_context(system.find_storage_rollback),
    _from_context(system.find_member_problems),
    _find_node_problems,
    _from_context(system.find_failing_workers),
    _from_context(system.find_failed_dns_credentials),
    _from_context(find_exhausted_rate_limits),
    _from_context(system.find_overdue_backup),
    _from_context(system.find_moved_renewal_windows),
    _in_full_scope(_from_context(find_unrequested_identities)),
    _from_context(system.find_certificates_of_previous_cas),
    _in_full_scope(_from_context(system.find_damaged_records)),
    _in_full_scope(_from_context(lambda context: context.restore_reviews.find_problems())),
    _in_full_scope(_from_context(lambda context: context.offboarded_users.find_problems())),
    _in_full_scope(_from_context(system.find_plain_http_callers)),
    _in_full_scope(_from_context(system.find_log_warnings)),
    find_insufficient_rate_limits,
    _from_state(lambda state: state.sources.shared_names.find_problems()),
    _from_state(lambda state: state.sources.tlsa.find_problems(state.scope)),
    find_discovered_certificates,
    find_approval_requests,
    _in_full_scope(find_unrestricted_cas),
    find_lost_names,
    find_lost_credentials,
    _in_full_scope(find_pending_acme_clients),
    find_paused_operations,
    find_expiring_tokens,
    find_endpoint_problems,
    find_host_problems,
    find_certificate_problems,
)
_LARGE_RULES = {find_discovered_certificates, find_approval_requests, find_endpoint_problems, find_host_problems}
RENEWAL_RULES = tuple(rule for rule in RULES if rule not in _LARGE_RULES)
"""The rules for one certificate's page. The others can find thousands of problems, none of which stops a renewal."""


async def find_problems(state: NodeState, rules: Sequence[Rule] = RULES) -> Sequence[Problem]:
    """Return the problems of the rules, each with its cause and the time of its outage."""
    problems = list[Problem]()
    for rule in rules:
        problems += [_add_outage_time(problem, state) for problem in await rule(state)]
    return await link_causes(problems, state)


def _add_outage_time(problem: Problem, state: NodeState) -> Problem:
    if problem.outage_at is not None or problem.key not in state.forecast.obstacles:
        return problem
    return replace(problem, outage_at=state.forecast.find_first_outage_time([problem.key]))
