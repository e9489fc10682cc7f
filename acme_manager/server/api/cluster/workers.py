"""`/api/v1/workers`: the last runs of the background workers."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.server.actions.cluster import WorkerRunResponse, describe_worker_runs
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("workers", __name__, url_prefix="/api/v1/workers")
WorkerRunListResponse = list[WorkerRunResponse]


@routes.get("")
@describe_admin_route({200: WorkerRunListResponse}, problems=(401, 503))
async def list_workers() -> Response:
    """List the background workers and their latest runs.

    Returns the workers that run only on the leader, and the workers of the node that answers.
    """
    return json_response(describe_worker_runs())
