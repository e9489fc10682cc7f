"""`/api/v1/endpoint-checks`: agents fetch their due checks, and report the results."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.domain.endpoints.probe_report import (
    MAX_ADDRESSES_PER_ENDPOINT,
    MAX_CHAIN_CHARACTERS,
    DueChecksResponse,
    EndpointProbeReport,
)
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.server.actions.hosts.endpoint_checks import list_due_endpoints, may_check_endpoint
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import require_agent_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("endpoint_checks", __name__, url_prefix="/api/v1/endpoint-checks")


class DueChecksQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/endpoint-checks`."""

    host: Annotated[str, Meta(description="The name under which the calling agent reports")] = ""


@routes.get("")
@describe_route({200: DueChecksResponse}, query=DueChecksQuery, problems=(400, 401, 403, 503))
async def list_due_checks() -> Response:
    """List the endpoints that a host's agent should check now.

    Requires any scope except `report` and `view`. The token of an enrolled host gets only that host's endpoints.
    """
    caller = require_agent_token()
    host = parse_query(DueChecksQuery).host
    validate_host_name(host)
    checker = current_services().features.endpoints.checker
    endpoints = {endpoint.id: endpoint for endpoint in list_due_endpoints(caller, host)}
    plans = {id: await checker.plan_probe(endpoint) for id, endpoint in endpoints.items()}
    confirmed = {id: plan.confirmed for id, plan in plans.items()}
    key_types = {id: plan.key_types for id, plan in plans.items()}
    return json_response(DueChecksResponse(endpoints=endpoints, confirmed=confirmed, key_types=key_types))


@routes.post("/<id>")
@describe_route({204: Nothing}, body=EndpointProbeReport, problems=(*WRITE_PROBLEMS, 403, 404))
@runs_on_leader()
async def submit_check_result(id: str) -> Response:
    """Report what an agent has seen at an endpoint. The server validates the certificates."""
    caller = require_agent_token()
    report = await read_json_body(EndpointProbeReport)
    services = current_services().features.endpoints
    endpoint = services.registry.endpoints.get(f"{caller.username}/{id}")
    if endpoint is None or not may_check_endpoint(caller, endpoint):
        raise NotFound("the endpoint was removed, or is not assigned to this agent: fetch the due checks again")
    is_too_large = any(len(probed.chain) > MAX_CHAIN_CHARACTERS for probed in report.addresses)
    if is_too_large or len(report.addresses) > MAX_ADDRESSES_PER_ENDPOINT:
        raise InvalidRequest(
            f"'addresses' can have {MAX_ADDRESSES_PER_ENDPOINT} entries, each with a chain of up to "
            f"{MAX_CHAIN_CHARACTERS:,} characters",
            "addresses",
        )
    await services.recorder.record(endpoint, report)
    return Response(b"", 204)
