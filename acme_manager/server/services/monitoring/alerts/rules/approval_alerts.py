"""Alerts about approval requests: pending ones for the protecting teams, and the outcome for the requester."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from datetime import datetime, timedelta

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.approval import ApprovalRequest, ApprovalStatus
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.features.approvals.workflow import Approvals
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_OUTCOME_ALERT_DURATION = timedelta(days=7)
_PAGE = "approvals"


async def find_pending_acme_clients(state: NodeState) -> Iterable[Problem]:
    """Return one problem for all ACME clients that wait for an administrator's approval."""
    count = state.sources.acme_clients.count_accounts_awaiting_approval()
    if not count:
        return ()
    title = "1 ACME client is pending approval" if count == 1 else f"{count:,} ACME clients are pending approval"
    return [Problem(key="ACME clients", code="ACME clients", title=title, fix=Fix("acme-clients", "Review"))]


async def find_approval_requests(state: NodeState) -> Iterable[Problem]:
    """Return the pending requests, and the recent decisions on which the requester has not acted yet."""
    approvals = state.sources.approvals
    get_held_names = functools.cache(approvals.get_held_names)
    problems = []
    async for request in CooperativeIterator(await approvals.list_all_requests()):
        if request.status is ApprovalStatus.PENDING:
            subject = Subject(shared_with=tuple(request.outstanding_teams), resource=request)
            if state.is_wanted(subject):
                problems.append(_build_pending_problem(approvals, request, subject))
            continue
        until = from_unix_milliseconds(request.changed_at) + _OUTCOME_ALERT_DURATION
        subject = Subject(visibility=Visibility.OWNERS_ONLY, shared_with=(request.owner,), resource=request)
        if state.now >= until or not state.is_wanted(subject):
            continue
        may_proceed = request.status in {ApprovalStatus.APPROVED, ApprovalStatus.NOT_REQUIRED}
        if may_proceed and request.name in get_held_names(request.owner, request.issuer):
            continue
        problems.append(_build_outcome_problem(request, subject, until))
    return problems


def _build_outcome_problem(request: ApprovalRequest, subject: Subject, until: datetime) -> Problem:
    return Problem(
        key=f"answer {_build_alert_key(request)}",
        code="approval decided",
        subject=subject,
        title=_format_outcome_title(request),
        detail=f"Reason: {request.reason}" if request.reason else "",
        until=until,
        fix=Fix(_PAGE),
    )


def _build_pending_problem(approvals: Approvals, request: ApprovalRequest, subject: Subject) -> Problem:
    detail = f"Requested by {approvals.describe_requester(request)}. Issuer: {request.issuer or 'all issuers'}."
    if request.purpose:
        detail += f" Purpose: {request.purpose.rstrip('.')}."
    return Problem(
        key=f"question {_build_alert_key(request)}",
        code="approval pending",
        subject=subject,
        title=f"{request.owner} requests approval for {request.name}",
        detail=f"{detail} Needs the approval of: {format_truncated_name_list(request.outstanding_teams)}.",
        since=from_unix_milliseconds(request.requested_at),
        fix=Fix(_PAGE, "Review"),
    )


def _format_outcome_title(request: ApprovalRequest) -> str:
    subject = f"{request.name} for {request.owner}"
    if request.status is ApprovalStatus.APPROVED:
        return f"{subject} was approved: the certificate can now be issued"
    if request.status is ApprovalStatus.NOT_REQUIRED:
        return f"{subject} no longer needs approval: request the certificate again"
    deciders = format_truncated_name_list(request.list_deciders(request.status))
    if request.status is ApprovalStatus.DENIED:
        return f"The request of {request.owner} for {request.name} was denied by {deciders}"
    return f"The approval of {subject} was withdrawn by {deciders}"


def _build_alert_key(request: ApprovalRequest) -> str:
    """Return the alert's key.

    Without an issuer, the key matches that of earlier releases, which prevents duplicate notifications.
    """
    return f"{request.owner}/{request.name} {request.issuer}".rstrip()
