"""The approval requests and queued certificate requests that a viewer may see and dismiss."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.actions.access.viewer import Viewer
from acme_manager.domain.access.approval import ApprovalParticipant, ApprovalRequest
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.errors import ApprovalPending, CertificateNotFound
from acme_manager.http_server.requests.request import current_request, current_services
from acme_manager.services.certificates.queued_requests import QueuedRequest


def to_approval_participant(viewer: Viewer) -> ApprovalParticipant:
    """Return the viewer's part in approvals. Team members and tokens decide for their team; other people don't."""
    caller = viewer.get_acting_token(viewer.owner)
    if viewer.admin:
        return ApprovalParticipant(name=caller.id, is_admin=True)
    speaks_for_team = viewer.leads or viewer.token is not None
    return ApprovalParticipant(name=caller.id, token=caller, is_auditor=viewer.auditor, speaks_for_team=speaks_for_team)


async def list_visible_approval_requests(viewer: Viewer) -> Sequence[ApprovalRequest]:
    """Return the approval requests that the viewer may see. The public sees none."""
    if viewer.public:
        return []
    return await current_services().access.approvals.list_visible_requests(to_approval_participant(viewer))


def list_visible_queued_requests(viewer: Viewer) -> Sequence[QueuedRequest]:
    """Return the queued certificate requests that the viewer may see."""
    if not viewer.has_scope(Scope.READ):
        return []
    return [
        queued
        for queued in current_services().certificates.queued_requests.list_all()
        if viewer.read_access.covers(queued.certificate)
    ]


async def dismiss_queued_request(viewer: Viewer, certificate_id: CertificateId) -> None:
    """Remove a queued certificate request. Raises CertificateNotFound, and as `Viewer.require_scope` does."""
    current_request().audit_object = certificate_id.key
    queued = current_services().certificates.queued_requests.get(certificate_id)
    viewer.require_scope(Scope.CREATE if queued is None else queued.scope, certificate_id.owner, certificate_id.key)
    if queued is None or not viewer.write_access.covers(queued.certificate):
        raise CertificateNotFound(certificate_id.key)
    await current_services().certificates.queued_requests.dismiss(certificate_id)


async def queue_request_until_approved(
    viewer: Viewer,
    caller: Token,
    params: CertificateParams,
    pending: ApprovalPending,
    *,
    purpose: str,
    edited: Certificate | None = None,
) -> QueuedRequest | None:
    """Keep a certificate request until it is approved. Return None if the request can't be queued."""
    await current_services().access.approvals.set_purpose(caller.username, pending.ids, purpose)
    queued = await current_services().certificates.queued_requests.add(
        caller, viewer.session, params, pending.ids, edited
    )
    current_request().audit_pending_approval(pending, always=True)
    return queued
