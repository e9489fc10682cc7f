"""`/install/acme-manager.pyz`: the command-line client as a single file."""

from __future__ import annotations

import trio
from quart import Blueprint, Response, current_app

from acme_manager.admin_cli.single_file import FILE_NAME, build_from_installation
from acme_manager.server.http_server.openapi import File, describe_route
from acme_manager.server.http_server.requests.request import require_capacity_for_download
from acme_manager.server.http_server.responses.json import TRANSFER_TIMEOUT_SECONDS

routes = Blueprint("cli_download", __name__, url_prefix="/install")

_BUILD_LOCK_EXTENSION = "acme_manager_cli_build_lock"


@routes.get(f"/{FILE_NAME}")
@describe_route({200: File}, security=(), problems=(503,))
async def download_cli() -> Response:
    """Download the command-line client.

    Returns `acme-manager` in this node's version, as one executable file that needs only Python 3.11 or newer.
    """
    require_capacity_for_download()
    async with current_app.extensions.setdefault(_BUILD_LOCK_EXTENSION, trio.Lock()):  # only one request builds
        content = await trio.to_thread.run_sync(build_from_installation)
    headers = {"Content-Disposition": f'attachment; filename="{FILE_NAME}"', "Cache-Control": "no-cache"}
    response = Response(content, content_type="application/octet-stream", headers=headers)
    response.timeout = TRANSFER_TIMEOUT_SECONDS
    return response
