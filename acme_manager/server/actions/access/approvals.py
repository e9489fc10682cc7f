"""The approval requests and queued certificate requests that a viewer may see, decide and dismiss."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from acme_manager.common.errors import ApprovalPending, CertificateNotFound
from acme_manager.domain.access.approval import (
    ApprovalParticipant,
    ApprovalRequest,
    ApprovalStatus,
    parse_decision_reason,
)
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.schemas import format_optional_time
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes
from acme_manager.server.services.features.approvals.queued_requests import QueuedRequest


class ApprovalDecisionResponse(msgspec.Struct, frozen=True, kw_only=True):
    """One team's decision on an approval request.

    `by` (who decided) and `at` (when) are empty if an administrator has put the name in the requesting team's
    `approved_names`. `reason` explains a denial or withdrawal, and is empty if the team gave none.
    """

    team: str
    status: ApprovalStatus
    by: str
    at: str
    reason: str


class ApprovalResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An approval request: an `owner` asks to get certificates for a `name` that other teams protect.

    All `teams` must approve. An empty `issuer` means that the request covers all issuers.
    """

    id: str
    status: ApprovalStatus
    owner: str
    name: str
    issuer: str
    purpose: str
    requester: str
    requested_at: str
    teams: list[str]
    decisions: list[ApprovalDecisionResponse]


def to_approval_participant(viewer: Viewer) -> ApprovalParticipant:
    """Return the viewer's part in approvals. Team members and tokens decide for their team; other people don't."""
    caller = viewer.get_acting_token(viewer.owner)
    if viewer.admin:
        return ApprovalParticipant(name=caller.id, is_admin=True)
    speaks_for_team = viewer.is_team_member or viewer.token is not None
    return ApprovalParticipant(name=caller.id, token=caller, is_auditor=viewer.auditor, speaks_for_team=speaks_for_team)


async def list_visible_approval_requests(viewer: Viewer) -> Sequence[ApprovalRequest]:
    """Return the approval requests that the viewer may see. The public sees none."""
    if viewer.public:
        return []
    return await current_services().features.approvals.list_visible_requests(to_approval_participant(viewer))


def list_visible_queued_requests(viewer: Viewer) -> Sequence[QueuedRequest]:
    """Return the queued certificate requests that the viewer may see."""
    if not viewer.has_scope(Scope.READ):
        return []
    return [
        queued
        for queued in current_services().features.queued_requests.list_all()
        if viewer.read_access.covers(queued.certificate)
    ]


async def dismiss_queued_request(viewer: Viewer, certificate_id: CertificateId) -> None:
    """Remove a queued certificate request. Raises CertificateNotFound, and as `Viewer.require_scope` does."""
    current_request().set_audit_subject(certificate_id)
    queued = current_services().features.queued_requests.get(certificate_id)
    viewer.require_scope(Scope.CREATE if queued is None else queued.scope, certificate_id.owner, certificate_id.key)
    if queued is None or not viewer.write_access.covers(queued.certificate):
        raise CertificateNotFound(certificate_id.key)
    await current_services().features.queued_requests.dismiss(certificate_id)


async def queue_request_until_approved(
    viewer: Viewer,
    caller: Token,
    params: CertificateParams,
    pending: ApprovalPending,
    *,
    purpose: str,
    edited: Certificate | None = None,
    allow_in_use: bool = False,
) -> QueuedRequest | None:
    """Keep a certificate request until it is approved. Return None if the request can't be queued."""
    await current_services().features.approvals.set_purpose(caller.username, pending.ids, purpose)
    queued = await current_services().features.queued_requests.add(
        caller, viewer.session, params, pending.ids, edited, allow_in_use=allow_in_use
    )
    current_request().audit_pending_approval(pending, always=True)
    return queued


async def approve_with_audit(request_id: str, participant: ApprovalParticipant) -> ApprovalRequest:
    """Approve a request, and describe it in the audit log. Raises as `Approvals.approve` does."""
    _describe_decision_for_audit(request_id, participant)
    return await current_services().features.approvals.approve(request_id, participant)


async def deny_with_audit(request_id: str, participant: ApprovalParticipant, reason: str) -> ApprovalRequest:
    """Deny a request, and describe it in the audit log. Raises InvalidRequest, and as `Approvals.deny` does."""
    reason = parse_decision_reason(reason)
    _describe_decision_for_audit(request_id, participant, reason)
    return await current_services().features.approvals.deny(request_id, participant, reason)


async def withdraw_with_audit(request_id: str, participant: ApprovalParticipant, reason: str) -> ApprovalRequest:
    """Withdraw a request, and describe it in the audit log. Raises InvalidRequest, and as `Approvals.withdraw` does."""
    reason = parse_decision_reason(reason)
    _describe_decision_for_audit(request_id, participant, reason)
    return await current_services().features.approvals.withdraw(request_id, participant, reason)


def _describe_decision_for_audit(request_id: str, participant: ApprovalParticipant, reason: str = "") -> None:
    request = current_services().features.approvals.get_request(request_id, participant)
    current_request().set_audit_subject(build_owned_subject(ObjectKind.APPROVAL, request.owner, request.name))
    if participant.is_admin:
        current_request().owner = request.owner
    current_request().audit_fields = {"approval_issuer": request.issuer}
    fields = {"issuer": request.issuer or "all", "status before": request.status, "reason": reason}
    current_request().set_audit_detail(describe_field_changes(None, fields))


def build_approval_response(request: ApprovalRequest) -> ApprovalResponse:
    """Convert an approval request to its API response."""
    decisions = [
        build_struct_from_attributes(ApprovalDecisionResponse, decision, at=format_optional_time(decision.at) or "")
        for decision in request.decisions
    ]
    return build_struct_from_attributes(
        ApprovalResponse,
        request,
        requester=current_services().features.approvals.describe_requester(request),
        requested_at=format_optional_time(request.requested_at) or "",
        decisions=decisions,
    )
