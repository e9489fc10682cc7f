"""`/api/v1/backups`: the state of backups, and their download."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.server.actions.backups import BackupsResponse, describe_backups, download_backup
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, File, Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("backups", __name__, url_prefix="/api/v1/backups")


@routes.get("")
@describe_admin_route({200: BackupsResponse}, problems=(401, 503))
async def show_backups() -> Response:
    """Show the last backup in each folder of each running node."""
    await current_services().health.backup.refresh_from_storage()
    return json_response(describe_backups())


@routes.post("/download")
@runs_on_leader("storage.download")
@describe_admin_route({200: File}, problems=(*WRITE_PROBLEMS, 409))
async def download_encrypted_backup() -> Response:
    """Download an encrypted backup.

    Needs the setting `backup.admin_downloads`. If a new backup takes more than 20 seconds, the response has the last
    daily backup.
    """
    return await download_backup()


@routes.delete("/job")
@runs_on_leader("backup.remove_job")
@describe_admin_route({204: Nothing}, problems=(*WRITE_PROBLEMS, 404, 409), preview="GET /api/v1/backups")
async def remove_backup_job() -> Response:
    """Stop monitoring a backup job that was turned off.

    The job's next backup starts the monitoring again.
    """
    await current_services().backups.status.remove_job()
    return Response(b"", 204)
