"""Alerts about approval requests: pending ones for the protecting teams, and the outcome for the requester."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta

from acme_manager.domain.access.approval import ApprovalRequest, ApprovalStatus
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.services.access.approvals import Approvals
from acme_manager.util.concurrency import CooperativeIterator

_OUTCOME_ALERT_DURATION = timedelta(days=7)
_PAGE = "approvals"


async def build_approval_alerts(
    approvals: Approvals,
    requests: Iterable[ApprovalRequest],
    is_selected_owner: Callable[[str], bool] | None,
    now: datetime,
) -> list[Alert]:
    """Return the alerts for the owners that `is_selected_owner` accepts, or for administrators if it is None."""
    get_held_names = functools.cache(approvals.get_held_names)
    alerts = []
    async for request in CooperativeIterator(requests):
        if request.status is ApprovalStatus.PENDING:
            if is_selected_owner is None or any(map(is_selected_owner, request.outstanding_teams)):
                alerts.append(_build_pending_alert(approvals, request))
            continue
        until = from_unix_milliseconds(request.changed_at) + _OUTCOME_ALERT_DURATION
        if is_selected_owner is None or not is_selected_owner(request.owner) or now >= until:
            continue
        may_proceed = request.status in {ApprovalStatus.APPROVED, ApprovalStatus.NOT_REQUIRED}
        if may_proceed and request.name in get_held_names(request.owner, request.issuer):
            continue
        alerts.append(_build_outcome_alert(request, until))
    return alerts


def _build_outcome_alert(request: ApprovalRequest, until: datetime) -> Alert:
    return Alert(
        key=f"answer {_build_alert_key(request)}",
        severity=Severity.WARN,
        title=_format_outcome_title(request),
        detail=f"Reason: {request.reason}" if request.reason else "",
        until=until,
        page=_PAGE,
    )


def _build_pending_alert(approvals: Approvals, request: ApprovalRequest) -> Alert:
    detail = f"Requested by {approvals.describe_requester(request)}. Issuer: {request.issuer or 'all issuers'}."
    if request.purpose:
        detail += f" Purpose: {request.purpose.rstrip('.')}."
    return Alert(
        key=f"question {_build_alert_key(request)}",
        severity=Severity.WARN,
        title=f"{request.owner} requests approval for {request.name}",
        detail=f"{detail} Needs the approval of: {format_truncated_name_list(request.outstanding_teams)}.",
        since=from_unix_milliseconds(request.requested_at),
        page=_PAGE,
        action="Review",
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
