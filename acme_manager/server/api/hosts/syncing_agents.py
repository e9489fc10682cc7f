"""`/api/v1/sync`: the certificates that an enrolled host wants. The routes in migrating_agents.py continue a sync."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.domain.hosts.migration import MigrationStatus
from acme_manager.domain.hosts.sync import SYNC_API_PATH, SyncExamination, SyncExaminationParams, SyncParams
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.actions.hosts.enrollment import identify_releasing_host
from acme_manager.server.actions.hosts.sync import require_enrolled_token, submit_sync
from acme_manager.server.actions.hosts.sync_examination import examine_sync
from acme_manager.server.api.hosts.agent_exchange import announces_nodes
from acme_manager.server.api.hosts.migrating_agents import build_migration_status
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import require_agent_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.features.migrations.validation import validate_migration_secret

routes = Blueprint("syncing_agents", __name__, url_prefix=f"/api/v1{SYNC_API_PATH}")

_PROBLEMS = (*WRITE_PROBLEMS, 403, 409, 429)


@routes.post("/examination")
@describe_route({200: SyncExamination}, body=SyncExaminationParams, problems=_PROBLEMS)
@announces_nodes
@runs_on_leader()
async def examine_host_sync() -> Response:
    """Show what the server would do with a host's new, changed and removed certificates.

    The request needs a token from an install command, and changes nothing.
    """
    token = require_agent_token()
    params = await read_json_body(SyncExaminationParams)
    require_enrolled_token(token)
    return json_response(await examine_sync(token, params))


@routes.post("")
@describe_route({200: MigrationStatus}, body=SyncParams, problems=_PROBLEMS)
@announces_nodes
@runs_on_leader("host.sync")
async def submit_host_sync() -> Response:
    """Submit a host's new, changed and removed certificates.

    The request needs a token from an install command, which no other host uses. `id` has 32 hexadecimal digits. The
    removals take effect immediately, and the host starts the orders with POST `/api/v1/invitation/migration/orders`.
    A proposal for a person replaces the host's earlier proposal.
    """
    token = require_agent_token()
    params = await read_json_body(SyncParams)
    require_enrolled_token(token)
    validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    current_request().set_audit_subject(build_owned_subject(ObjectKind.HOST, token.username, params.host))
    validate_migration_secret(params.secret)
    host = await identify_releasing_host(params.host, params.machine_id, token)
    return json_response(build_migration_status(await submit_sync(host, params)))
