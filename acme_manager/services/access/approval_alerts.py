"""Alerts about approval requests: pending ones for the protecting teams, and the outcome for the requester."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, timedelta

from acme_manager.domain.alerts import Trouble
from acme_manager.domain.approval import ApprovalRequest, Status
from acme_manager.domain.condition import Tone
from acme_manager.domain.request import listed
from acme_manager.domain.times import from_milliseconds
from acme_manager.services.access.approvals import Approvals

_OUTCOME_SHOWN_FOR = timedelta(days=7)
_PAGE = "approvals"


def approval_alerts(
    approvals: Approvals, requests: Iterable[ApprovalRequest], is_mine: Callable[[str], bool] | None, now: datetime
) -> Iterator[Trouble]:
    """Yield the alerts for the owners that `is_selected_owner` accepts, or for administrators if it is None."""
    for request in requests:
        if request.status is Status.PENDING:
            if is_mine is None or any(map(is_mine, request.outstanding_teams)):
                yield _pending_alert(approvals, request)
            continue
        until = from_milliseconds(request.changed_at) + _OUTCOME_SHOWN_FOR
        if is_mine is None or not is_mine(request.owner) or now >= until:
            continue
        may_proceed = request.status in {Status.APPROVED, Status.NOT_REQUIRED}
        if may_proceed and request.name in approvals.held_names(request.owner, request.issuer):
            continue
        yield Trouble(key=f"answer {_key(request)}", tone=Tone.WARN, title=_outcome(request), until=until, page=_PAGE)


def _pending_alert(approvals: Approvals, request: ApprovalRequest) -> Trouble:
    detail = f"Requested by {approvals.requester_of(request)}. Issuer: {request.issuer or 'all issuers'}."
    if request.purpose:
        detail += f" Purpose: {request.purpose.rstrip('.')}."
    return Trouble(
        key=f"question {_key(request)}",
        tone=Tone.WARN,
        title=f"{request.owner} requests approval for {request.name}",
        detail=f"{detail} Waiting for {listed(request.outstanding_teams)}.",
        since=from_milliseconds(request.requested_at),
        page=_PAGE,
        action="Review",
    )


def _outcome(request: ApprovalRequest) -> str:
    subject = f"{request.name} for {request.owner}"
    if request.status is Status.APPROVED:
        return f"{subject} was approved: the certificate can now be issued"
    if request.status is Status.NOT_REQUIRED:
        return f"{subject} no longer needs approval: request the certificate again"
    deciders = listed(request.decided_by(request.status))
    if request.status is Status.DENIED:
        return f"The approval request for {subject} was denied by {deciders}"
    return f"The approval of {subject} was withdrawn by {deciders}"


def _key(request: ApprovalRequest) -> str:
    """Return the alert's key.

    Without an issuer, the key matches that of earlier releases, which prevents duplicate notifications.
    """
    return f"{request.owner}/{request.name} {request.issuer}".rstrip()
