"""The routes that move private keys between the server and hosts."""

from __future__ import annotations

import attrs
from quart import Blueprint, Response

from acme_manager.domain.access.token import Scope
from acme_manager.server.actions.access.permissions import Viewer, authenticate_api_caller
from acme_manager.server.actions.hosts.key_moves import (
    KeyMoveParams,
    KeyMoveResponse,
    move_certificate_key,
    move_host_keys,
    preview_host_key_moves,
)
from acme_manager.server.api.certificates.ownership import OwnerQuery, authorize_and_set_request_owner
from acme_manager.server.api.certificates.request_params import set_request_certificate_names
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, OWN_PREVIEW, WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.features.migrations.key_moves import HostKeyMoves

routes = Blueprint("key_moves", __name__, url_prefix="/api/v1")


@attrs.frozen(kw_only=True)
class HostKeyMoveParams:
    """The body of POST `/api/v1/hosts/{owner}/{name}/move-keys`. With `preview`, nothing is changed."""

    preview: bool = False


@routes.post("/certificate/move-key")
@describe_route(
    {200: KeyMoveResponse},
    body=KeyMoveParams,
    query=OwnerQuery,
    security=ANY_CALLER,
    problems=(*WRITE_PROBLEMS, 403, 404, 409, 429, 500),
    preview=OWN_PREVIEW,
)
@runs_on_leader("certificate.move_key")
async def move_key() -> Response:
    """Reissue a certificate with a new key on the server, or on its only host.

    A move to the server requires the scopes `update` and `read`, and the grant for a restricted issuer. The token of an
    agent is refused. The host installs the new version once root has run `accept_command` there.

    A move to the host requires the right to manage the owner's tokens. Exactly one enrolled host must install the
    certificate, and nothing else may use it. Earlier versions and backups keep their keys.

    For a pinned key, the request fails with 409 and the new key's TLSA record. Repeat it with `confirm_key`.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(KeyMoveParams, strict=True)
    set_request_certificate_names(params.issuer, params.domain, params.name)
    owner = authorize_and_set_request_owner(viewer, Scope.UPDATE)
    return json_response(await move_certificate_key(viewer, owner, params))


@routes.post("/hosts/<owner>/<name>/move-keys")
@runs_on_leader("host.move_keys")
@describe_admin_route(
    {200: HostKeyMoves}, body=HostKeyMoveParams, problems=(*WRITE_PROBLEMS, 403, 404, 409), preview=OWN_PREVIEW
)
async def move_keys_to_host(owner: str, name: str) -> Response:
    """Reissue a host's certificates with keys that the host generates.

    Starts the orders that fit the rate limits, and doesn't wait for them. Skips wildcards, pinned keys, and the
    certificates that anything else uses. A host with `server_keys` gets keys of its own from now on. Earlier versions
    and backups keep their keys.
    """
    viewer = Viewer.from_api_key(require_api_key())
    params = await read_json_body(HostKeyMoveParams, strict=True)
    if not params.preview:
        return json_response(await move_host_keys(viewer, owner, name))
    current_request().skip_audit_as_unchanged()
    await current_services().hosts.changes.load_reports()
    return json_response(await preview_host_key_moves(viewer, owner, name))
