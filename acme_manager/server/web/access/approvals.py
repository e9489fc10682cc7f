"""`/ui/approvals`: approval requests for protected names, with buttons to approve, deny and withdraw."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from operator import itemgetter

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import ApprovalPending
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import SortKey, select_page
from acme_manager.domain.access.approval import ApprovalRequest, ApprovalStatus, parse_request_purpose
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.actions.access.approvals import (
    approve_with_audit,
    build_approval_response,
    deny_with_audit,
    dismiss_queued_request,
    list_visible_approval_requests,
    list_visible_queued_requests,
    queue_request_until_approved,
    to_approval_participant,
    withdraw_with_audit,
)
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import stream_json_list
from acme_manager.server.services.features.approvals.queued_requests import QueuedRequest
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page, wants_json
from acme_manager.server.web.rendering.paging import parse_page_request

routes = Blueprint("ui_approvals", __name__, url_prefix="/ui")


class ApprovalsPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/approvals`."""

    status: str = ""


class ApprovalRow(msgspec.Struct, frozen=True, kw_only=True):
    """A request as a table shows it, with the buttons that the viewer may use."""

    request: ApprovalRequest
    requester: str
    requested_at: datetime | None
    other_approvers: str  # whom to ask, if the viewer could approve the request but has asked for it
    may_approve: bool
    may_deny: bool
    may_withdraw: bool


class QueuedRequestRow(msgspec.Struct, frozen=True):
    """A queued certificate request. `failure` says why an approval can't get the certificate issued."""

    request: QueuedRequest
    failure: str
    is_denied: bool

    @property
    def is_waiting(self) -> bool:
        """Whether the certificate will be issued once the pending approval requests are approved."""
        return not (self.failure or self.is_denied)


@routes.get("/approvals")
async def show_approvals_page() -> Response:
    """Show the requests that the viewer is involved in."""
    viewer = await get_current_viewer()
    viewer.require_scope(Scope.READ, viewer.owner, "")
    status = parse_query(ApprovalsPageQuery).status
    counts = Counter[ApprovalStatus]()
    keyed_requests = []
    async for request in CooperativeIterator(await list_visible_approval_requests(viewer)):
        counts[request.status] += 1
        if status in {"", request.status}:
            keyed_requests.append((_approval_sort_key(request), request))
    requests = [request for _, request in sorted(keyed_requests, key=itemgetter(0))]
    page = select_page(requests, _approval_sort_key, parse_page_request())
    if wants_json():
        return stream_json_list(map(build_approval_response, requests))
    return await render_page(
        "approvals/inbox.html",
        viewer,
        rows=[_build_approval_row(viewer, request) for request in page.rows],
        queued_rows=await list_queued_request_rows(viewer),
        counts=counts,
        selected_status=status,
        page=page,
    )


@form_handler(routes, "approval-approve", "approval.approve")
async def submit_approve_request(viewer: Viewer, form: Form) -> Response:
    """Approve a request."""
    viewer.require_scope(Scope.UPDATE, viewer.owner, "")
    request = await approve_with_audit(form["id"], to_approval_participant(viewer))
    if request.status is not ApprovalStatus.APPROVED:
        return redirect_to("approvals", flash="approved-in-part")
    queue = current_services().features.queued_requests
    waiting = (queued for queued in queue.list_all() if request.id in queued.approval_ids)
    return redirect_to(
        "approvals", flash="approved-in-vain" if any(map(queue.explain_failure, waiting)) else "approved"
    )


@form_page(routes, "approval-deny")
async def show_deny_request_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation and a reason before a request is denied."""
    viewer.require_scope(Scope.UPDATE, viewer.owner, "")
    request = current_services().features.approvals.get_deniable_request(form["id"], to_approval_participant(viewer))
    row = _build_approval_row(viewer, request)
    return await render_page("approvals/deny.html", viewer, row=row, form=form, failure=error)


@show_deny_request_form.on_submit("approval.deny")
async def submit_deny_request(viewer: Viewer, form: Form) -> Response:
    """Deny a request."""
    viewer.require_scope(Scope.UPDATE, viewer.owner, "")
    await deny_with_audit(form["id"], to_approval_participant(viewer), form["reason"])
    return redirect_to("approvals", flash="denied")


@form_page(routes, "approval-withdraw")
async def show_withdraw_request_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation and a reason before a pending request or an approval is withdrawn."""
    _require_withdrawal_scope(viewer)
    request = current_services().features.approvals.get_withdrawable_request(
        form["id"], to_approval_participant(viewer)
    )
    row = _build_approval_row(viewer, request)
    return await render_page("approvals/withdraw.html", viewer, row=row, form=form, failure=error)


@show_withdraw_request_form.on_submit("approval.withdraw")
async def submit_withdraw_request(viewer: Viewer, form: Form) -> Response:
    """Withdraw a pending request, or an approval."""
    _require_withdrawal_scope(viewer)
    participant = to_approval_participant(viewer)
    was_pending = (
        current_services().features.approvals.get_request(form["id"], participant).status is ApprovalStatus.PENDING
    )
    await withdraw_with_audit(form["id"], participant, form["reason"])
    return redirect_to("approvals", flash="request-withdrawn" if was_pending else "withdrawn")


@form_handler(routes, "approval-dismiss", "certificate.dismiss")
async def submit_dismiss_queued_request(viewer: Viewer, form: Form) -> Response:
    """Remove a queued certificate request. Its approval requests stay."""
    await dismiss_queued_request(viewer, CertificateId.from_key(form.sent.get("key", "")))
    return redirect_to("approvals", flash="queued-request-removed")


def parse_approval_purpose(form: Form) -> str:
    """Return the purpose that a certificate form gives for an approval request. Raises InvalidRequest."""
    return parse_request_purpose(form["purpose"])


async def queue_for_approval(
    viewer: Viewer,
    caller: Token,
    params: CertificateParams,
    pending: ApprovalPending,
    *,
    purpose: str,
    edited: Certificate | None = None,
    allow_in_use: bool = False,
) -> Response:
    """Keep a certificate form's request until it is approved, and go to the page that shows its state."""
    queued = await queue_request_until_approved(
        viewer, caller, params, pending, purpose=purpose, edited=edited, allow_in_use=allow_in_use
    )
    if queued is None:
        return redirect_to("approvals", flash="approval-requested")
    if edited is not None:
        return redirect_to("approvals", flash="approval-queued")
    return redirect_to(build_certificate_page_url(queued.certificate_id, flash="approval-queued"))


def build_approval_rows_for_queued_request(viewer: Viewer, queued: QueuedRequest) -> Sequence[ApprovalRow]:
    """Return the approval requests that a queued certificate request waits for."""
    if viewer.public:
        return []
    participant = to_approval_participant(viewer)
    return [
        _build_approval_row(viewer, request)
        for request in current_services().features.approvals.list_requests(queued.owner)
        if request.id in queued.approval_ids and participant.may_view(request)
    ]


async def list_queued_request_rows(viewer: Viewer) -> Sequence[QueuedRequestRow]:
    """Return the queued certificate requests that the viewer may see."""
    visible = CooperativeIterator(list_visible_queued_requests(viewer))
    return [build_queued_request_row(queued) async for queued in visible]


def build_queued_request_row(queued: QueuedRequest) -> QueuedRequestRow:
    """Return a queued certificate request with its prospects."""
    features = current_services().features
    statuses = features.approvals.collect_statuses(queued.owner, queued.approval_ids)
    return QueuedRequestRow(queued, features.queued_requests.explain_failure(queued), ApprovalStatus.DENIED in statuses)


def _require_withdrawal_scope(viewer: Viewer) -> None:
    if not viewer.has_scope(Scope.CREATE):
        viewer.require_scope(Scope.UPDATE, viewer.owner, "")


def _approval_sort_key(request: ApprovalRequest) -> SortKey:
    """Sort pending requests first, oldest first: a new request must not move under the approver's pointer."""
    if request.status is ApprovalStatus.PENDING:
        return 0, *request.sort_key
    return 1, -request.changed_at, *request.sort_key


def _build_approval_row(viewer: Viewer, request: ApprovalRequest) -> ApprovalRow:
    participant = to_approval_participant(viewer)
    status = request.status
    teams = participant.list_represented_teams(request)
    is_open = status in {ApprovalStatus.PENDING, ApprovalStatus.DENIED}
    awaits_viewer = is_open and any(team in request.outstanding_teams for team in teams)
    approvals = current_services().features.approvals
    is_own = awaits_viewer and approvals.is_applicant(participant, request)
    if status is ApprovalStatus.PENDING:
        # Administrators could withdraw any request, but are offered Deny for the requests of other users.
        may_withdraw = participant.may_cancel(request) and (is_own or not viewer.admin)
    else:
        may_withdraw = status is ApprovalStatus.APPROVED and bool(teams)
    return ApprovalRow(
        request=request,
        requester=approvals.describe_requester(request),
        requested_at=from_unix_milliseconds(request.requested_at) if request.requested_at else None,
        other_approvers=approvals.describe_other_approvers(participant, request) if is_own else "",
        may_approve=awaits_viewer and not is_own,
        may_deny=status is ApprovalStatus.PENDING and bool(teams) and not may_withdraw,
        may_withdraw=may_withdraw,
    )
