"""The routes below `/api/v1/sync` with which a host learns where its names lead, as the server sees them."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.common.errors import AccessDenied
from acme_manager.domain.access.token import Token
from acme_manager.domain.hosts.sync import (
    SYNC_API_PATH,
    NameChallenge,
    NameVerification,
    NameVerificationParams,
    RedirectLoops,
)
from acme_manager.server.api.hosts.agent_exchange import announces_nodes
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import require_agent_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("name_verification", __name__, url_prefix=f"/api/v1{SYNC_API_PATH}")


@routes.post("/challenge")
@describe_route({200: NameChallenge}, problems=(*WRITE_PROBLEMS, 403, 429))
@announces_nodes
@runs_on_leader()
async def create_name_challenge() -> Response:
    """Get a challenge for the verification of names.

    The host's HTTP-01 relay has to answer `token` with `value`. The challenge works for one verification, within a
    minute, and only with the same API token. Requires an agent's token.
    """
    return json_response(current_services().hosts.name_verifier.create_challenge(_require_host_token()))


@routes.post("/verification")
@describe_route({200: NameVerification}, body=NameVerificationParams, problems=(*WRITE_PROBLEMS, 403, 409, 429))
@announces_nodes
@runs_on_leader()
async def verify_host_names() -> Response:
    """Verify that names reach the calling host.

    The server requests the challenge at every address of up to 250 names. A name that has reached the host can be
    ordered with the host's permission for 15 minutes. Without that permission, or without `token`, the server only
    looks the names up in DNS. With `check_https`, the server also checks port 443 where the host has answered.
    With `only_presence`, the server doesn't look for a load balancer, and the results allow no order.
    Requires an agent's token.
    """
    require_agent_token()
    params = await read_json_body(NameVerificationParams)
    return json_response(await current_services().hosts.name_verifier.verify(_require_host_token(), params))


@routes.post("/redirect-loops")
@describe_route({200: RedirectLoops}, problems=(*WRITE_PROBLEMS, 403))
@announces_nodes
@runs_on_leader()
async def list_redirect_loops() -> Response:
    """List the names of the calling host's certificates that redirect in a loop.

    The names are those of the automatic endpoints that have this problem. Requires an agent's token.
    """
    loops = current_services().features.endpoints.registry.list_redirect_loops(_require_host_token().read_access)
    return json_response(RedirectLoops(names=tuple(sorted(loops))))


def _require_host_token() -> Token:
    token = require_agent_token()
    if not token.rules.is_agent:
        raise AccessDenied("this route needs an agent's token: enroll the host with an install command")
    return token
