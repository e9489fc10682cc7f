"""`/api/v1/approvals/queued`: certificate requests that are submitted automatically once they are approved."""

from __future__ import annotations

from operator import attrgetter
from typing import Annotated

import attrs
import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.errors import ApprovalPending
from acme_manager.domain.access.approval import parse_request_purpose
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.times import format_unix_milliseconds
from acme_manager.server.actions.access.approvals import (
    dismiss_queued_request,
    list_visible_queued_requests,
    queue_request_until_approved,
)
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery
from acme_manager.server.actions.schemas import CertificateReference, build_certificate_reference
from acme_manager.server.api.certificates.ownership import OwnerQuery, parse_certificate_lookup, parse_owner
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import decode_utf8_header
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.features.approvals.queued_requests import QueuedRequest

routes = Blueprint("queued_requests", __name__, url_prefix="/api/v1/approvals/queued")


class QueuedRequestResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate request that waits for the approval requests `approval_ids`.

    `is_update` is true if it changes an existing certificate. `error` says why the request was refused, or will be
    refused even if it is approved.
    """

    certificate: CertificateReference
    names: list[str]
    approval_ids: list[str]
    queued_at: str
    is_update: bool
    error: str


class QueueQuery(OwnerQuery, frozen=True, kw_only=True):
    """The query string of a certificate request that may need approval."""

    queue: Annotated[
        bool, Meta(description="If approval is needed, respond with 202, and submit the request once it is approved")
    ] = False
    purpose: Annotated[str, Meta(description="With `queue`, tells the approvers why you need the names")] = ""


@routes.get("")
@describe_route({200: list[QueuedRequestResponse]}, query=PageQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def list_queued_requests() -> Response:
    """List the certificate requests that wait for approval, oldest first.

    A token needs the scope `read`.
    """
    viewer = await require_viewer()
    viewer.require_scope(Scope.READ, viewer.owner, "")
    return await paginate_as_json(
        lambda: list_visible_queued_requests(viewer), attrgetter("sort_key"), _convert_queued_request
    )


@routes.delete("")
@describe_route(
    {204: Nothing},
    query=CertificateLookupQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 503, 504),
    preview="GET /api/v1/approvals/queued",
)
@runs_on_leader("certificate.dismiss")
async def cancel_queued_request() -> Response:
    """Cancel a certificate request that waits for approval.

    Specify `issuer` and `domain`, or `name`. The approval requests stay until you withdraw them. A token needs the
    scope `create`, or `update` for a change of a certificate.
    """
    viewer = await require_viewer()
    certificate_id = current_services().certificates.actions.resolve_id(parse_certificate_lookup(parse_owner(viewer)))
    await dismiss_queued_request(viewer, certificate_id)
    return Response(b"", 204)


def parse_queue_purpose() -> str | None:
    """Return the `purpose` of a request with `queue=true`, else None. Raises InvalidRequest."""
    query = parse_query(QueueQuery)
    if not query.queue:
        return None
    purpose = parse_request_purpose(query.purpose)
    current_services().access.tokens.scanner.reject_embedded_credentials(purpose, "purpose")
    return purpose


async def queue_or_refuse(
    viewer: Viewer,
    caller: Token,
    params: CertificateParams,
    pending: ApprovalPending,
    *,
    purpose: str | None,
    edited: Certificate | None = None,
    allow_in_use: bool = False,
) -> Response:
    """Queue a request that needs approval. Raises `pending` if `purpose` is None, or if the queue is full."""
    if purpose is None:
        raise pending
    if viewer.admin:  # the queue keeps a login, to verify after the approval that the API key is still valid
        api_key = decode_utf8_header(current_request().headers["X-API-Key"])
        viewer = attrs.evolve(viewer, session=current_services().access.sessions.log_in_with_api_key(api_key))
    queued = await queue_request_until_approved(
        viewer, caller, params, pending, purpose=purpose, edited=edited, allow_in_use=allow_in_use
    )
    if queued is None:
        raise pending
    return json_response(_convert_queued_request(queued), 202)


def _convert_queued_request(queued: QueuedRequest) -> QueuedRequestResponse:
    return QueuedRequestResponse(
        certificate=build_certificate_reference(queued.certificate_id),
        names=[str(identifier) for identifier in queued.certificate.identifiers],
        approval_ids=list(queued.approval_ids),
        queued_at=format_unix_milliseconds(queued.queued_at),
        is_update=bool(queued.edited),
        error=current_services().features.queued_requests.explain_failure(queued),
    )
