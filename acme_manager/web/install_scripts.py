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
from acme_manager.api.openapi import Text, describe
from acme_manager.api.request import current_request, services
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.domain.service_snippets import CLIENT_CERT_FILE, CLIENT_KEY_FILE, UPGRADE_SCRIPT_PATH
from acme_manager.errors import AcmeManagerError, InvalidRequest
from acme_manager.net.proxy_config import is_loopback
from acme_manager.web.guides import ServerEndpoint
from acme_manager.web.host_access import is_client_only, server_endpoint

routes = Blueprint("install", __name__, url_prefix="/install")

_SHELL = " | sudo sh"


def install_command(code: InvitationCode) -> str:
    """Return the command that sets up a host with an enrollment token. Raises InvalidRequest without TLS."""
    return _command(f"/install/{code.text}")


def upgrade_command() -> str:
    """Return the command that upgrades an agent of any version. Raises InvalidRequest without TLS."""
    return _command(UPGRADE_SCRIPT_PATH)


def unattended(command: str) -> str:
    """Return the command for automation: it waits for the network, and fails if curl does.

    A shell that gets no script would succeed.
    """
    return f"({command.removesuffix(_SHELL)} --retry 9 --retry-connrefused || echo exit 1){_SHELL} -s -- -yes"


@routes.get("/<code>")
@describe({200: Text}, security=())
async def script(code: str) -> Response:
    """Get the script that sets up a host.

    For `curl … | sudo sh`, with an enrollment token from the UI's "Add a host" page. If the token is invalid, used or
    expired, the response is a script that prints the reason and exits with status 1.
    """
    current_request().credentials = (code,)
    try:
        endpoint = _secure_endpoint()
        certificate = services().host_codes.certificate(await find_invitation(InvitationCode.read(code).host_id))
        web_server = "none" if await is_client_only(certificate) else ""
        return await _script("install.sh", endpoint, code=code, web_server=web_server)
    except AcmeManagerError as error:
        return _failing_script(error)


@routes.get(UPGRADE_SCRIPT_PATH.removeprefix("/install"))
@describe({200: Text}, security=())
async def upgrade_script() -> Response:
    """Get the script that upgrades the agent.

    For `acme-manager-client upgrade`, or `curl … | sudo sh`. It installs this server's package of the agent if that is
    newer than the installed one, after verifying its SHA-256 checksum.
    """
    try:
        return await _script("upgrade.sh", _secure_endpoint())
    except AcmeManagerError as error:
        return _failing_script(error)


def _command(path: str) -> str:
    endpoint = _secure_endpoint()
    return f"curl {endpoint.curl_options} {quote(f'{endpoint.url}{path}')}{_SHELL}"


def _secure_endpoint() -> ServerEndpoint:
    """Return how hosts reach this server. Raises InvalidRequest without TLS: the network could alter the script."""
    endpoint = server_endpoint()
    if endpoint.url.startswith("http:") and not is_loopback(urlsplit(endpoint.url).hostname or ""):
        raise InvalidRequest(
            "installing or upgrading the agent requires HTTPS: enable TLS on this server "
            "(see /ui/manual/installation/https.html), or, if a proxy terminates TLS, set ui.external_url to the "
            "proxy's https:// URL"
        )
    return endpoint


async def _script(name: str, endpoint: ServerEndpoint, **more: str) -> Response:
    packages = await trio.to_thread.run_sync(services().agent_packages.with_checksums)
    variables = {
        "url": endpoint.url,
        "pin": endpoint.pin,
        **more,
        "client_cert": CLIENT_CERT_FILE if endpoint.requires_client_certificate else "",
        "client_key": CLIENT_KEY_FILE if endpoint.requires_client_certificate else "",
        "packages": "\n".join(" ".join(package) for package in packages),
    }
    assignments = "".join(f"{variable}={quote(value)}\n" for variable, value in variables.items())
    parts = (files(__package__).joinpath(part).read_text(encoding="utf-8") for part in ("agent_package.sh", name))
    return _response(assignments + "".join(parts))


def _failing_script(error: AcmeManagerError) -> Response:
    current_request().failure = str(error)
    return _response(f"printf '%s\\n' {quote(f'Nothing was installed: {error}.')} >&2\nexit 1\n")


def _response(text: str) -> Response:
    return Response(text, content_type="text/plain; charset=utf-8", headers={"Cache-Control": "no-store"})
