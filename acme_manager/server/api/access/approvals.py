"""`/api/v1/approvals`: approval requests for protected names."""

from __future__ import annotations

from operator import attrgetter
from typing import Annotated

import attrs
from quart import Blueprint, Response

from acme_manager.common.errors import ApprovalPending
from acme_manager.domain.access.approval import (
    ApprovalParticipant,
    ApprovalRequest,
    ApprovalStatus,
    parse_request_purpose,
)
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import clean_pasted_name, clean_pasted_names
from acme_manager.domain.limits.sizes import (
    MAX_NAMES_BYTES,
    MAX_NAMES_PER_CERTIFICATE,
    limited_text_field,
    validate_field_sizes,
)
from acme_manager.server.actions.access.approvals import (
    ApprovalResponse,
    approve_with_audit,
    build_approval_response,
    deny_with_audit,
    withdraw_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import require_scope, require_token, require_token_or_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body, read_optional_json_body
from acme_manager.server.http_server.requests.query import describe_choices, parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.access.approval_requests import sending_approval_requests

routes = Blueprint("approvals", __name__, url_prefix="/api/v1/approvals")

_DECISION_PROBLEMS = (401, 403, 404, 409, 503, 504)


class ApprovalQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/approvals`."""

    status: Annotated[str, describe_choices("Only requests with this status", ApprovalStatus)] = ""


@attrs.frozen(kw_only=True)
class ApprovalRequestParams:
    """The body of POST `/api/v1/approvals`.

    `issuer`, `domain` and `san` are the same as in a certificate request. `purpose` tells the approvers why you need
    the names.
    """

    issuer: str = ""
    domain: str = attrs.field(default="", converter=clean_pasted_name)
    san: str = limited_text_field(MAX_NAMES_BYTES, MAX_NAMES_PER_CERTIFICATE, converter=clean_pasted_names)
    purpose: str = ""


@attrs.frozen(kw_only=True)
class DecisionReasonParams:
    """The optional body of a denial or withdrawal.

    `reason` (up to 200 characters) is shown to the requester, and recorded in the audit log.
    """

    reason: str = ""


@routes.get("")
@describe_route({200: list[ApprovalResponse]}, query=ApprovalQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def list_approvals() -> Response:
    """List approval requests and approvals.

    A token needs the scope `read`. The list contains the requests that the token's owner has sent or may decide. Only
    requests for the token's allowed names and issuers are listed. The admin API key sees all requests.
    """
    participant = _authenticate_participant(Scope.READ)
    status = parse_query(ApprovalQuery).status

    async def list_matches() -> list[ApprovalRequest]:
        requests = await current_services().features.approvals.list_visible_requests(participant)
        return [request for request in requests if status in {"", request.status}]

    return await paginate_as_json(list_matches, attrgetter("sort_key"), build_approval_response)


@routes.get("/<id>")
@describe_route({200: ApprovalResponse}, security=ANY_CALLER, problems=(401, 403, 404, 503))
async def get_approval(id: str) -> Response:
    """Show an approval request."""
    return json_response(
        build_approval_response(
            current_services().features.approvals.get_request(id, _authenticate_participant(Scope.READ))
        )
    )


@routes.post("")
@describe_route({200: list[ApprovalResponse]}, body=ApprovalRequestParams, problems=(*WRITE_PROBLEMS, 403))
@runs_on_leader("approval.request")
async def request_approval() -> Response:
    """Request approval for names that another team protects.

    A team can protect DNS names, so that others need the team's approval to get certificates for them.
    Requires the scope `create`. No certificate is issued: request the certificate after the approval. The response
    lists the pending approval requests, and is empty if no approval is needed.
    """
    caller = require_token(Scope.CREATE)
    params = await read_json_body(ApprovalRequestParams, strict=True)
    validate_field_sizes(params)
    purpose = parse_request_purpose(params.purpose)
    current_services().issuers.get(params.issuer)
    certificate = Certificate(owner=caller.username, issuer=params.issuer, domain=params.domain, san=params.san)
    current_request().set_audit_subject(certificate.id)
    try:
        async with sending_approval_requests():
            current_services().certificates.authorization.authorize_certificate(
                caller, certificate, request_approval=True
            )
    except ApprovalPending as pending:
        current_request().audit_pending_approval(pending)
        approvals = current_services().features.approvals
        await approvals.set_purpose(certificate.owner, pending.ids, purpose)
        requests = [request for request in approvals.list_requests(certificate.owner) if request.id in pending.ids]
        return json_response([build_approval_response(request) for request in requests])
    current_request().skip_audit_as_unchanged()  # nothing was requested
    return json_response([])


@routes.post("/<id>/approve")
@describe_route({200: ApprovalResponse}, security=ANY_CALLER, problems=_DECISION_PROBLEMS)
@runs_on_leader("approval.approve")
async def approve_request(id: str) -> Response:
    """Approve an approval request.

    A token needs the scope `update`, and must belong to a team whose approval is required for the requested DNS name.
    The token must also be allowed to use that name and the requested issuer. The admin API key approves for all teams.
    Nobody can approve their own request.
    """
    participant = _authenticate_participant(Scope.UPDATE)
    return json_response(build_approval_response(await approve_with_audit(id, participant)))


@routes.post("/<id>/deny")
@describe_route(
    {200: ApprovalResponse},
    body=DecisionReasonParams,
    is_body_required=False,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, *_DECISION_PROBLEMS),
)
@runs_on_leader("approval.deny")
async def deny_request(id: str) -> Response:
    """Deny an approval request.

    Requires the same permissions as approving. The requester can't repeat the request for 30 days. A denied request can
    still be approved.
    """
    participant = _authenticate_participant(Scope.UPDATE)
    params = await read_optional_json_body(DecisionReasonParams)
    return json_response(build_approval_response(await deny_with_audit(id, participant, params.reason)))


@routes.post("/<id>/withdraw")
@describe_route(
    {200: ApprovalResponse},
    body=DecisionReasonParams,
    is_body_required=False,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, *_DECISION_PROBLEMS),
    preview="GET /api/v1/approvals/{id}",
)
@runs_on_leader("approval.withdraw")
async def withdraw_request(id: str) -> Response:
    """Withdraw a pending approval request, or an approval.

    The requester can withdraw a pending request (requires the scope `create` or `update`). The team that approved a
    request can withdraw its approval (requires the scope `update`). Certificates that were already issued stay valid
    and are still renewed.
    """
    participant = _authenticate_participant(None)
    if participant.token is not None and not Scope.CREATE.is_granted_by(participant.token.scope):
        require_scope(participant.token, Scope.UPDATE)
    params = await read_optional_json_body(DecisionReasonParams)
    return json_response(build_approval_response(await withdraw_with_audit(id, participant, params.reason)))


def _authenticate_participant(scope: Scope | None) -> ApprovalParticipant:
    """Authenticate the caller. Raises NotAuthenticated, MissingScope, and ReadOnly for a write with a read-only key."""
    token = require_token_or_api_key()
    if token is None:
        return ApprovalParticipant(name=current_request().actor_display_name, is_admin=True)
    if scope is not None:
        require_scope(token, scope)
    return ApprovalParticipant(name=token.id, token=token)
