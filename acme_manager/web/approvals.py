"""`/ui/approvals`: approval requests for protected names, with buttons to approve, deny and withdraw."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime

import msgspec
from quart import Blueprint, Response

from acme_manager.api.approvals import approval_answer, perform
from acme_manager.api.request import current_request, services
from acme_manager.domain.approval import ApprovalRequest, Participant, Status
from acme_manager.domain.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.titles import of_certificate
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import ApprovalPending, CertificateNotFound
from acme_manager.services.access.approvals import check_purpose
from acme_manager.services.certificates.queued_requests import QueuedRequest
from acme_manager.web.forms import Form, submitted
from acme_manager.web.page import ROWS, go_to, page_or_json, queried_number
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_approvals", __name__, url_prefix="/ui")


class ApprovalRow(msgspec.Struct, frozen=True, kw_only=True):
    """A request as a table shows it, with the buttons that the viewer may use."""

    request: ApprovalRequest
    requester: str
    requested_at: datetime | None
    is_own: bool  # the viewer could approve it, had they not asked for it
    may_approve: bool
    may_deny: bool
    may_withdraw: bool


@routes.get("/approvals")
async def approvals() -> Response:
    """Show the requests that the viewer is involved in."""
    viewer = await find_viewer()
    viewer.require(Scope.READ, viewer.owner, "")
    requests = sorted(visible_requests(viewer), key=_display_order)
    counts = Counter(request.status for request in requests)
    status = current_request().args.get("status", "")
    requests = [request for request in requests if status in {"", request.status}]
    offset = queried_number("offset")
    return await page_or_json(
        "approvals.html",
        viewer,
        [approval_answer(request) for request in requests],
        rows=[_row(viewer, request) for request in requests[offset : offset + ROWS]],
        queued=visible_queue(viewer),
        counts=counts,
        selected=status,
        offset=offset,
        limit=ROWS,
        total=len(requests),
    )


@submitted(routes, "approval-approve", "approval.approve")
async def approve(viewer: Viewer, form: Form) -> Response:
    """Approve a request."""
    viewer.require(Scope.UPDATE, viewer.owner, "")
    request = await perform(services().approvals.approve, form["id"], participant_of(viewer))
    return go_to("approvals", said="approved" if request.status is Status.APPROVED else "approved-in-part")


@submitted(routes, "approval-deny", "approval.deny")
async def deny(viewer: Viewer, form: Form) -> Response:
    """Deny a request."""
    viewer.require(Scope.UPDATE, viewer.owner, "")
    await perform(services().approvals.deny, form["id"], participant_of(viewer))
    return go_to("approvals", said="denied")


@submitted(routes, "approval-withdraw", "approval.withdraw")
async def withdraw(viewer: Viewer, form: Form) -> Response:
    """Withdraw a pending request, or an approval."""
    if not viewer.may(Scope.CREATE):
        viewer.require(Scope.UPDATE, viewer.owner, "")
    await perform(services().approvals.withdraw, form["id"], participant_of(viewer))
    return go_to("approvals", said="withdrawn")


@submitted(routes, "approval-dismiss", "certificate.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Remove a queued certificate request. Its approval requests stay."""
    certificate_id = CertificateId.from_key(form.sent.get("key", ""))
    current_request().audited = certificate_id.key
    queued = services().queued_requests.get(certificate_id)
    viewer.require(Scope.CREATE if queued is None else queued.scope, certificate_id.owner, certificate_id.key)
    if queued is None or not viewer.write_access.covers(queued.certificate):
        raise CertificateNotFound(certificate_id.key)
    await services().queued_requests.dismiss(certificate_id)
    return go_to("approvals", said="dismissed")


def purpose_of(form: Form) -> str:
    """Return the purpose that a certificate form gives for an approval request. Raises InvalidRequest."""
    purpose = " ".join(form["purpose"].split())
    check_purpose(purpose)
    return purpose


async def queue_for_approval(
    viewer: Viewer,
    caller: Token,
    params: CertificateParams,
    pending: ApprovalPending,
    *,
    purpose: str,
    edited: Certificate | None = None,
) -> Response:
    """Keep a certificate form's request until it is approved, and go to the page that shows its state."""
    await services().approvals.set_purpose(caller.username, pending.ids, purpose)
    queued = await services().queued_requests.add(caller, viewer.session, params, pending.ids, edited)
    current_request().note_pending_approval(pending, always=True)
    if queued is None:
        return go_to("approvals", said="approval-requested")
    if edited is not None:
        return go_to("approvals", said="approval-queued")
    return go_to(of_certificate(queued.certificate_id, said="approval-queued"))


def participant_of(viewer: Viewer) -> Participant:
    """Return the viewer's part in approvals. Team members and tokens decide for their team; other people don't."""
    caller = viewer.acting_for(viewer.owner)
    if viewer.admin:
        return Participant(name=caller.id, is_admin=True)
    speaks_for_team = viewer.leads or viewer.token is not None
    return Participant(name=caller.id, token=caller, is_auditor=viewer.auditor, speaks_for_team=speaks_for_team)


def visible_requests(viewer: Viewer) -> Sequence[ApprovalRequest]:
    """Return the approval requests that the viewer may see. The public sees none."""
    return [] if viewer.public else services().approvals.visible_to(participant_of(viewer))


def visible_queue(viewer: Viewer) -> Sequence[QueuedRequest]:
    """Return the queued certificate requests that the viewer may see."""
    if not viewer.may(Scope.READ):
        return []
    return [queued for queued in services().queued_requests.all() if viewer.read_access.covers(queued.certificate)]


def rows_for(viewer: Viewer, queued: QueuedRequest) -> Sequence[ApprovalRow]:
    """Return the approval requests that a queued certificate request waits for."""
    return [_row(viewer, request) for request in visible_requests(viewer) if request.id in queued.approval_ids]


def _display_order(request: ApprovalRequest) -> tuple[int, int]:
    """Sort pending requests first, oldest first: a new request must not move under the approver's pointer."""
    if request.status is Status.PENDING:
        return 0, request.requested_at
    return 1, -request.changed_at


def _row(viewer: Viewer, request: ApprovalRequest) -> ApprovalRow:
    participant = participant_of(viewer)
    status = request.status
    teams = participant.decides_for(request)
    is_open = status in {Status.PENDING, Status.DENIED}
    awaits_viewer = is_open and any(team in request.outstanding_teams for team in teams)
    is_own = awaits_viewer and services().approvals.is_applicant(participant, request)
    if status is Status.PENDING:
        # Administrators could withdraw any request, but are offered Deny for the requests of other users.
        may_withdraw = participant.may_cancel(request) and (is_own or not viewer.admin)
    else:
        may_withdraw = status is Status.APPROVED and bool(teams)
    return ApprovalRow(
        request=request,
        requester=services().approvals.requester_of(request),
        requested_at=from_milliseconds(request.requested_at) if request.requested_at else None,
        is_own=is_own,
        may_approve=awaits_viewer and not is_own,
        may_deny=status is Status.PENDING and bool(teams) and not may_withdraw,
        may_withdraw=may_withdraw,
    )
