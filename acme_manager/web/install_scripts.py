"""The shell scripts that install and upgrade the agent, and the commands with which hosts fetch them.

The scripts run as root. They are only served over TLS, and contain the SHA-256 checksums of the agent's packages.
"""

from __future__ import annotations

from importlib.resources import files
from shlex import quote
from urllib.parse import urlsplit

import trio
from quart import Blueprint, Response

from acme_manager.api.hosts import find_invitation
from acme_manager.api.openapi import Text, describe_route
from acme_manager.api.request import current_request, current_services
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.domain.service_snippets import CLIENT_CERT_FILE, CLIENT_KEY_FILE, UPGRADE_SCRIPT_PATH
from acme_manager.errors import AcmeManagerError, InvalidRequest
from acme_manager.net.proxy_config import is_loopback
from acme_manager.web.guides import ServerEndpoint
from acme_manager.web.host_access import current_server_endpoint, is_client_only_certificate

routes = Blueprint("install", __name__, url_prefix="/install")

_PIPE_TO_SHELL = " | sudo sh"


def build_install_command(code: InvitationCode) -> str:
    """Return the command that sets up a host with an enrollment token. Raises InvalidRequest without TLS."""
    return _build_curl_command(f"/install/{code.text}")


def build_upgrade_command() -> str:
    """Return the command that upgrades an agent of any version. Raises InvalidRequest without TLS."""
    return _build_curl_command(UPGRADE_SCRIPT_PATH)


def make_command_unattended(command: str) -> str:
    """Return the command for automation: it waits for the network, and fails if curl does.

    A shell that gets no script would succeed.
    """
    return (
        f"({command.removesuffix(_PIPE_TO_SHELL)} --retry 9 --retry-connrefused || echo exit 1){_PIPE_TO_SHELL} -s -- "
        "-yes"
    )


@routes.get("/<code>")
@describe_route({200: Text}, security=())
async def script(code: str) -> Response:
    """Get the script that sets up a host.

    For `curl … | sudo sh`, with an enrollment token from the UI's "Add a host" page. If the token is invalid, used or
    expired, the response is a script that prints the reason and exits with status 1.
    """
    current_request().credentials = (code,)
    try:
        endpoint = _require_https_endpoint()
        certificate = current_services().host_codes.get_invited_certificate(
            await find_invitation(InvitationCode.parse(code).host_id)
        )
        web_server = "none" if await is_client_only_certificate(certificate) else ""
        return await _render_shell_script("install.sh", endpoint, code=code, web_server=web_server)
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
        return await _render_shell_script("upgrade.sh", _require_https_endpoint())
    except AcmeManagerError as error:
        return _render_error_script(error)


def _build_curl_command(path: str) -> str:
    endpoint = _require_https_endpoint()
    return f"curl {endpoint.curl_options} {quote(f'{endpoint.url}{path}')}{_PIPE_TO_SHELL}"


def _require_https_endpoint() -> ServerEndpoint:
    """Return how hosts reach this server. Raises InvalidRequest without TLS: the network could alter the script."""
    endpoint = current_server_endpoint()
    if endpoint.url.startswith("http:") and not is_loopback(urlsplit(endpoint.url).hostname or ""):
        raise InvalidRequest(
            "installing or upgrading the agent requires HTTPS: enable TLS on this server "
            "(see /ui/manual/installation/https.html), or, if a proxy terminates TLS, set ui.external_url to the "
            "proxy's https:// URL"
        )
    return endpoint


async def _render_shell_script(name: str, endpoint: ServerEndpoint, **extra_variables: str) -> Response:
    packages = await trio.to_thread.run_sync(current_services().agent_packages.list_with_checksums)
    variables = {
        "url": endpoint.url,
        "pin": endpoint.pin,
        **extra_variables,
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
