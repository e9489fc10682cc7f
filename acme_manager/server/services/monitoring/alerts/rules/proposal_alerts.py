"""Finds the proposals of hosts that wait for a person."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.times import format_utc_time
from acme_manager.server.services.features.migrations.waiting import WaitingProposal
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_REVIEW_TIME = timedelta(minutes=5)  # for the person who has just run the command, whatever a receiver's delay is
_MAX_ALERTS_PER_OWNER = 10  # the further proposals of a rollout share an alert


async def find_waiting_proposals(state: NodeState) -> Iterable[Problem]:
    """Return a problem for each proposal, for those who may open the proposal."""
    problems = []
    counts_by_owner = Counter[str]()
    async for proposal in CooperativeIterator(await state.sources.proposals.list_all()):
        owner = proposal.migration.owner
        problem = _build_problem(proposal, state.now)
        counts_by_owner[owner] += 1
        if counts_by_owner[owner] > _MAX_ALERTS_PER_OWNER:
            fix = Fix("install-commands", "Review")
            problem = replace(problem, group=f"proposals {owner}", reason="", case="rollout", fix=fix)
        problems.append(problem)
    return problems


def build_proposal_problem_key(proposal: WaitingProposal) -> str:
    """Return the key of a waiting proposal's problem."""
    return f"proposal {proposal.migration.id}"


def _build_problem(proposal: WaitingProposal, now: datetime) -> Problem:
    migration = proposal.migration
    host = build_owned_subject(ObjectKind.HOST, migration.owner, migration.host)
    if migration.stays_open:
        expiry = "The proposal stays open while automatic sync waits for the decision."
        reference = migration.host  # also valid after a change of the sites has replaced the proposal
    else:
        expiry = f"The proposal expires on {format_utc_time(migration.expires_at)}."
        reference = migration.id
    return Problem(
        key=build_proposal_problem_key(proposal),
        code="proposal waiting",
        subject=Subject(ref=host, visibility=Visibility.TEAM_MEMBERS),
        names=(proposal.site_names, migration.host),
        reason=f"The host gets the proposed certificates only after a confirmation. {expiry}",
        arguments={"ID": reference},
        since=proposal.proposed_at,
        needs_person=now - proposal.proposed_at >= _REVIEW_TIME,
        fix=Fix(proposal.page, "Review"),
    )
