"""The shell scripts that install and upgrade the agent.

The scripts run as root. They are only served over TLS, and contain the SHA-256 checksums of the agent's packages.
"""

from __future__ import annotations

from importlib.resources import files
from shlex import quote

import trio
from quart import Blueprint, Response

from acme_manager.common.build import OLDEST_SUPPORTED_VERSION
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.hosts.service_snippets import CLIENT_CERT_FILE, CLIENT_KEY_FILE, UPGRADE_SCRIPT_PATH
from acme_manager.server.actions.hosts.enrollment import find_invitation, throttling_wrong_codes
from acme_manager.server.actions.hosts.migrations import require_usable_command
from acme_manager.server.http_server.endpoint import ServerEndpoint, require_script_endpoint
from acme_manager.server.http_server.openapi import Text, describe_route
from acme_manager.server.http_server.requests.plain_http import require_protected_enrollment
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.hosts.client_certificates import is_client_only_certificate

routes = Blueprint("install", __name__, url_prefix="/install")


@routes.get("/<code>")
@describe_route({200: Text}, security=())
async def script(code: str) -> Response:
    """Get the script that sets up a host.

    For `curl … | sudo sh`, with an enrollment token from the UI's "Add a host" page. If the token is invalid, used or
    expired, the response is a script that prints the reason and exits with status 1. The script of a host migration
    stays available, so that the same host can continue.
    """
    current_request().credentials = (code,)
    try:
        endpoint = require_script_endpoint()
        require_protected_enrollment()
        invitation_id = InvitationCode.parse(code).host_id
        with throttling_wrong_codes(invitation_id):
            migration = await current_services().features.migrations.store.find(invitation_id)
        if migration is not None:
            await require_usable_command(migration)
            return await _render_shell_script("install.sh", endpoint, code=code, web_server="", migrate="1")
        _, certificate = current_services().hosts.enrollment.get_grant(await find_invitation(invitation_id))
        web_server = "none" if certificate and await is_client_only_certificate(certificate) else ""
        return await _render_shell_script("install.sh", endpoint, code=code, web_server=web_server, migrate="")
    except AcmeManagerError as error:
        return _render_error_script(error)


@routes.get(UPGRADE_SCRIPT_PATH.removeprefix("/install"))
@describe_route({200: Text}, security=())
async def upgrade_script() -> Response:
    """Get the script that upgrades the agent.

    For `acme-manager-client upgrade`, or `curl … | sudo sh`. It installs this server's package of the agent if that is
    newer than the installed one, after verifying its SHA-256 checksum.
    """
    try:
        return await _render_shell_script("upgrade.sh", require_script_endpoint())
    except AcmeManagerError as error:
        return _render_error_script(error)


async def _render_shell_script(name: str, endpoint: ServerEndpoint, **extra_variables: str) -> Response:
    packages = await trio.to_thread.run_sync(current_services().agent_packages.list_with_checksums)
    variables = {
        "url": endpoint.url,
        "pin": endpoint.pin,
        **extra_variables,
        "oldest_supported": OLDEST_SUPPORTED_VERSION,
        "client_cert": CLIENT_CERT_FILE if endpoint.requires_client_certificate else "",
        "client_key": CLIENT_KEY_FILE if endpoint.requires_client_certificate else "",
        "packages": "\n".join(" ".join(package) for package in packages),
    }
    assignments = "".join(f"{variable}={quote(value)}\n" for variable, value in variables.items())
    parts = (files(__package__).joinpath(part).read_text(encoding="utf-8") for part in ("agent_package.sh", name))
    return _make_script_response(assignments + "".join(parts))


def _render_error_script(error: AcmeManagerError) -> Response:
    current_request().failure = str(error)
    return _make_script_response(f"printf '%s\\n' {quote(f'Nothing was installed: {error}.')} >&2\nexit 1\n")


def _make_script_response(script_text: str) -> Response:
    return Response(script_text, content_type="text/plain; charset=utf-8", headers={"Cache-Control": "no-store"})
