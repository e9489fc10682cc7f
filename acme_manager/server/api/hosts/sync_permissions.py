"""The routes that change whether a host may get certificates without a confirmation."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import audit_token_change
from acme_manager.server.actions.hosts.sync_permissions import (
    SyncIssuers,
    SyncPermissionParams,
    change_host_permission,
    change_token_permission,
    list_sync_issuers,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("sync_permissions", __name__, url_prefix="/api/v1")

_CHANGE_PROBLEMS = (*WRITE_PROBLEMS, 403, 404, 409)


class SyncIssuersQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/hosts/sync-issuers`."""

    owner: Annotated[str, Meta(description="Only the issuers that this owner may use")] = ""
    names: Annotated[str, Meta(description="Comma-separated names, for which the default issuer is chosen")] = ""
    certificate: Annotated[str, Meta(description="The `id` of a certificate, whose issuer is then the default")] = ""


@routes.get("/hosts/sync-issuers")
@describe_admin_route({200: SyncIssuers}, query=SyncIssuersQuery, problems=(400, 401, 404, 503))
async def list_issuers_for_sync() -> Response:
    """List the issuers from which a host can be allowed to get certificates for its sites.

    These are the ACME issuers that use the built-in HTTP-01 responder.
    """
    viewer = Viewer.from_api_key(require_api_key())
    query = parse_query(SyncIssuersQuery)
    choices = await list_sync_issuers(viewer, query.owner, split_comma_list(query.names))
    if query.certificate:
        certificate_id = CertificateId.from_key(query.certificate)
        certificate = current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
        choices = msgspec.structs.replace(choices, default_issuer=certificate.next_issuer)
    return json_response(choices)


@routes.put("/hosts/<owner>/<name>/sync-permission")
@runs_on_leader("host.update")
@describe_admin_route({204: Nothing}, body=SyncPermissionParams, problems=_CHANGE_PROBLEMS)
async def set_host_sync_permission(owner: str, name: str) -> Response:
    """Allow or forbid a host to get certificates for the names that it answers for, or for granted names and zones.

    With this permission, `acme-manager-client sync` needs no confirmation. The owner's allowed names, protected names
    and quotas apply. After a withdrawal, the host keeps its certificates, and the server still renews them.
    """
    viewer = Viewer.from_api_key(require_api_key())
    await change_host_permission(viewer, owner, name, await read_json_body(SyncPermissionParams, strict=True))
    return Response(b"", 204)


@routes.put("/token/<token_id>/sync-permission")
@runs_on_leader("token.allow_sync")
@describe_admin_route({204: Nothing}, body=SyncPermissionParams, problems=_CHANGE_PROBLEMS)
async def set_token_sync_permission(token_id: str) -> Response:
    """Allow or forbid the host with an agent token to get certificates for the names that it answers for.

    Works like PUT `/api/v1/hosts/{owner}/{name}/sync-permission`, but also before the host's first report.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=token_id))
    params = await read_json_body(SyncPermissionParams, strict=True)
    old_token = current_services().access.tokens.get_token(token_id)
    token = await change_token_permission(Viewer.from_api_key(require_api_key()), old_token, params)
    audit_token_change(token, old_token)
    return Response(b"", 204)
