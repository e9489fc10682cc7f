"""Registers the rules that find problems, and runs them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.server.services.monitoring.alerts import system
from acme_manager.server.services.monitoring.alerts.causes.linker import link_causes
from acme_manager.server.services.monitoring.alerts.node_alerts import validate_local_problem
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rule import Effect, Finder, Rule
from acme_manager.server.services.monitoring.alerts.rules.approval_alerts import (
    find_approval_requests,
    find_pending_acme_clients,
)
from acme_manager.server.services.monitoring.alerts.rules.backups import find_backup_problems
from acme_manager.server.services.monitoring.alerts.rules.blocked_fallbacks import find_blocked_fallbacks
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import find_certificate_problems
from acme_manager.server.services.monitoring.alerts.rules.deleted_clients import find_working_deleted_clients
from acme_manager.server.services.monitoring.alerts.rules.delivery_alerts import find_failed_deliveries
from acme_manager.server.services.monitoring.alerts.rules.discovery_alerts import find_discovered_certificates
from acme_manager.server.services.monitoring.alerts.rules.download_alerts import find_outdated_downloads
from acme_manager.server.services.monitoring.alerts.rules.endpoint_alerts import find_endpoint_problems
from acme_manager.server.services.monitoring.alerts.rules.follow_up_alerts import find_follow_ups
from acme_manager.server.services.monitoring.alerts.rules.host_alerts import find_host_problems
from acme_manager.server.services.monitoring.alerts.rules.identities import find_unrequested_identities
from acme_manager.server.services.monitoring.alerts.rules.kept_key_rights import find_kept_key_rights
from acme_manager.server.services.monitoring.alerts.rules.key_holder_alerts import (
    find_certificates_without_key_holder,
    find_unanswered_csr_requests,
)
from acme_manager.server.services.monitoring.alerts.rules.loss_alerts import find_lost_credentials, find_lost_names
from acme_manager.server.services.monitoring.alerts.rules.missing_name_alerts import find_missing_names
from acme_manager.server.services.monitoring.alerts.rules.operation_alerts import find_paused_operations
from acme_manager.server.services.monitoring.alerts.rules.proposal_alerts import find_waiting_proposals
from acme_manager.server.services.monitoring.alerts.rules.rate_limit_alerts import (
    find_exhausted_rate_limits,
    find_insufficient_rate_limits,
)
from acme_manager.server.services.monitoring.alerts.rules.refused_agents import find_refused_agents
from acme_manager.server.services.monitoring.alerts.rules.renewal_loop_alerts import find_renewal_loops
from acme_manager.server.services.monitoring.alerts.rules.renewal_test_alerts import (
    find_failed_renewal_tests,
    find_taken_names,
)
from acme_manager.server.services.monitoring.alerts.rules.reserved_tokens import find_reserved_owner_tokens
from acme_manager.server.services.monitoring.alerts.rules.revocations import find_pending_revocations
from acme_manager.server.services.monitoring.alerts.rules.token_expiry import find_expiring_tokens


def _from_context(find: Callable[[system.SystemAlertContext], Iterable[Problem]]) -> Finder:
    """Adapt a function that reads only the state of the installation."""
    return lambda state: find(state.sources.context)


def _skip_if_unseen(find: Finder) -> Finder:
    """Adapt a costly function whose problems have the default subject's readers, and cause no other problems."""
    return lambda state: find(state) if state.is_wanted(Subject()) else ()


def _find_local_problems(state: NodeState) -> Iterable[Problem]:
    for problem in system.find_local_problems(state.sources.context):
        validate_local_problem(problem)
        yield problem


LOCAL_RULE = Rule("a node", _find_local_problems, Effect.BLOCKS_RENEWALS)
"""The part of the rule "nodes" whose result, or failure, each node publishes."""


async def _find_node_problems(state: NodeState) -> Iterable[Problem]:
    own = await LOCAL_RULE.run(state)
    return state.sources.node_alerts.merge_problems(own, is_shared=state.reader.is_receiver)


RULES: Sequence[Rule] = (
    Rule("the leader and storage", _from_context(system.find_issuance_blockers), Effect.BLOCKS_RENEWALS),
    Rule("issuers", _from_context(system.find_issuer_problems), Effect.BLOCKS_RENEWALS),
    Rule("storage rollbacks", _from_context(system.find_storage_rollback)),
    Rule("cluster members", _from_context(system.find_member_problems)),
    Rule("nodes", _find_node_problems, Effect.BLOCKS_RENEWALS),
    Rule("workers", _from_context(system.find_failing_workers), Effect.BLOCKS_RENEWALS),
    Rule("DNS credentials", _from_context(system.find_failed_dns_credentials), Effect.BLOCKS_RENEWALS),
    Rule("exhausted rate limits", _from_context(find_exhausted_rate_limits)),
    Rule("backups", _from_context(find_backup_problems)),
    Rule("renewal windows", _from_context(system.find_moved_renewal_windows)),
    Rule("unrequested identities", _from_context(find_unrequested_identities)),
    Rule("deleted client certificates", _skip_if_unseen(find_working_deleted_clients)),
    Rule("pending revocations", find_pending_revocations, is_large=True),
    Rule("previous CAs", _from_context(system.find_certificates_of_previous_cas)),
    Rule("damaged records", _from_context(system.find_damaged_records)),
    Rule("restores", _skip_if_unseen(lambda state: state.sources.context.restore_reviews.find_problems())),
    Rule("offboarding", _skip_if_unseen(lambda state: state.sources.context.offboarded_users.find_problems())),
    Rule("plain HTTP", _from_context(system.find_plain_http_callers)),
    Rule("past events", find_follow_ups, is_large=True),
    Rule("notification deliveries", _skip_if_unseen(find_failed_deliveries)),
    Rule("reserved owners", _skip_if_unseen(find_reserved_owner_tokens)),
    Rule("logs", _skip_if_unseen(_from_context(system.find_log_warnings))),
    Rule("insufficient rate limits", find_insufficient_rate_limits),
    Rule("shared names", lambda state: state.sources.shared_names.find_problems()),
    Rule("DANE", lambda state: state.sources.tlsa.find_problems(), reasons=lambda sources: sources.tlsa),
    Rule(
        "renewal tests", find_failed_renewal_tests, reasons=lambda sources: sources.failed_renewal_tests, is_large=True
    ),
    Rule("missing names", find_missing_names, is_large=True),
    Rule("names at other hosts", find_taken_names, is_large=True),
    Rule("discovered certificates", find_discovered_certificates, Effect.UNMANAGED_HEALTH, is_large=True),
    Rule("approval requests", find_approval_requests, is_large=True),
    Rule("proposals", find_waiting_proposals, is_large=True),
    Rule("blocked fallbacks", _skip_if_unseen(find_blocked_fallbacks)),
    Rule("kept key rights", _skip_if_unseen(find_kept_key_rights)),
    Rule("lost names", find_lost_names),
    Rule("lost credentials", find_lost_credentials),
    Rule("ACME clients", _skip_if_unseen(find_pending_acme_clients)),
    Rule("refused agents", _skip_if_unseen(find_refused_agents)),
    Rule("renewal loops", find_renewal_loops),
    Rule("unanswered CSR requests", find_unanswered_csr_requests, is_large=True),
    Rule("key holders", find_certificates_without_key_holder, is_large=True),
    Rule("bulk operations", find_paused_operations),
    Rule("tokens", find_expiring_tokens, Effect.UNMANAGED_HEALTH),
    Rule(
        "endpoints",
        find_endpoint_problems,
        Effect.UNMANAGED_HEALTH,
        reasons=lambda sources: sources.endpoints,
        is_large=True,
    ),
    Rule("downloads", find_outdated_downloads, is_large=True),
    Rule("hosts", find_host_problems, is_large=True),
    Rule("certificates", find_certificate_problems),
)
ProblemsByRule = Mapping[Rule, Sequence[Problem]]


async def run_rules(state: NodeState, select: Callable[[Rule], bool]) -> ProblemsByRule:
    """Return the problems of the selected rules. Raises Unavailable."""
    return {rule: await rule.run(state) for rule in RULES if select(rule)}


async def link_problems(found: ProblemsByRule, state: NodeState) -> Sequence[Problem]:
    """Return the problems in the order of their rules, each with its cause and the time of its outage."""
    problems = [_add_outage_time(problem, state) for rule in RULES for problem in found.get(rule, ())]
    return await link_causes(problems, state)


def _add_outage_time(problem: Problem, state: NodeState) -> Problem:
    if problem.outage_at is not None or problem.key not in state.forecast.obstacles:
        return problem
    return replace(problem, outage_at=state.forecast.find_first_outage_time([problem.key]))
