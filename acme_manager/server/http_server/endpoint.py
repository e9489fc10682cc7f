"""How users and hosts reach this server, and the commands with which hosts install and upgrade the agent."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from shlex import quote
from typing import cast
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace
from quart import current_app

from acme_manager.common.errors import (
    InvalidRequest,
)
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.hosts.service_snippets import CLIENT_CERT_FILE, CLIENT_KEY_FILE, UPGRADE_SCRIPT_PATH
from acme_manager.server.http_server.requests.request import (
    CLIENT_HOST_HEADER,
    HOP_HEADER,
    ApiRequest,
    current_request,
    current_services,
)
from acme_manager.server.http_server.tls.contexts import ServerTlsManager

_HOST_AND_PORT = re.compile(r"[\w.:\[\]-]+")
_HOST_NAME_IN_URL = re.compile(r"://(\[[^]]*\]|[^:/]*)")
TLS_EXTENSION = "acme_manager_tls"  # key of the app extension that holds this server's TLS identity


_PIPE_TO_SHELL = " | sudo sh"
_SCRIPT_ARGUMENTS = " -s --"
_SUDO_UNLESS_ROOT = "$(test $(id -u) = 0 || echo sudo)"  # a minimal system has no sudo


class ServerEndpoint(msgspec.Struct, frozen=True):
    """How hosts reach this server. `pin` is the server's own key, or empty if a CA vouches for the server."""

    url: str
    pin: str = ""
    requires_client_certificate: bool = False

    @property
    def curl_options(self) -> str:
        """The options with which curl connects."""
        trust = f"-fsSk --pinnedpubkey {shlex.quote(self.pin)}" if self.pin else "-fsS"
        if self.requires_client_certificate:
            return f"{trust} --cert {CLIENT_CERT_FILE} --key {CLIENT_KEY_FILE}"
        return trust

    @property
    def agent_flags(self) -> Sequence[str]:
        """The flags with which the agent connects."""
        flags = [f"--client.tls-pinned-key={self.pin}"] if self.pin else []
        if self.requires_client_certificate:
            flags += [f"--client.tls-cert-file={CLIENT_CERT_FILE}", f"--client.tls-key-file={CLIENT_KEY_FILE}"]
        return flags


def get_public_server_url() -> str:
    """Return this server's URL as users see it: `ui.external_url`, or else the URL of the request.

    A proxy may hide the request's real URL, so the page's script corrects it (`data-address`).
    """
    request = current_request()
    scheme = "https" if is_browser_using_tls(request) else "http"
    return current_services().settings.config.ui.external_url or f"{scheme}://{_get_requested_host(request)}"


def _get_requested_host(request: ApiRequest) -> str:
    """Return the host and port that the client has requested, also if another node has forwarded the request."""
    client_host = request.headers.get(CLIENT_HOST_HEADER, "") if HOP_HEADER in request.headers else ""
    return client_host if _HOST_AND_PORT.fullmatch(client_host) else request.host


def get_shareable_server_url() -> str:
    """Return this server's URL for other people and hosts: with the server's name in place of an address."""
    url = get_public_server_url()
    config = current_services().settings.config
    host = urlsplit(url).hostname or ""
    if config.ui.external_url or current_request().is_proxied or not (is_ip_address(host) or is_loopback(host)):
        return url
    return config.tls.apply_server_name(url)


def get_server_key_pin() -> str:
    """Return the pin of the key that this server presents at its public URL.

    The pin is empty if the server's certificate is from a file, or if a proxy terminates TLS. If neither the request
    nor a handshake has tried that URL, a URL with the port of a direct request counts as direct too.
    """
    request = current_request()
    tls = cast("ServerTlsManager | None", current_app.extensions.get(TLS_EXTENSION))
    if tls is None or tls.identity is None:
        return ""
    url = get_public_server_url()
    requested_url = f"https://{_get_requested_host(request)}"
    if url != requested_url and url in tls.observed_pins:
        presents_own_key = tls.observed_pins[url] == tls.identity.pin
    else:
        presents_own_key = not request.is_proxied and _remove_host_name(url) == _remove_host_name(requested_url)
    return tls.identity.pin if presents_own_key else ""


def _remove_host_name(url: str) -> str:
    """Return a URL's scheme, port and path."""
    return _HOST_NAME_IN_URL.sub("://", url, count=1)


def is_browser_using_tls(request: ApiRequest) -> bool:
    """Return whether the browser uses TLS, to us or to the first proxy. A false header only harms its sender."""
    external_url = current_services().settings.config.ui.external_url
    return "https" in {request.scheme, request.forwarded_scheme} or external_url.startswith("https:")


def current_server_endpoint() -> ServerEndpoint:
    """Return how a host reaches this server on the path that the current request has taken."""
    tls = cast("ServerTlsManager | None", current_app.extensions.get(TLS_EXTENSION))
    # Behind a proxy that terminates TLS, the proxy presents the client certificate.
    requires_client_certificate = (
        tls is not None and tls.requires_client_certificate and not current_request().is_proxied
    )
    return ServerEndpoint(
        url=get_shareable_server_url(),
        pin=get_server_key_pin(),
        requires_client_certificate=requires_client_certificate,
    )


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


def require_script_endpoint() -> ServerEndpoint:
    """Return the endpoint for a script, with the address at which the host has just reached this server."""
    return replace(_require_https_endpoint(), url=get_public_server_url())


def build_install_command(code: InvitationCode, setup_flags: Sequence[str]) -> str:
    """Return the command that sets up a host with an enrollment token. Raises InvalidRequest without TLS."""
    command = _build_curl_command(f"/install/{code.text}")
    return f"{command}{_SCRIPT_ARGUMENTS} {shlex.join(setup_flags)}" if setup_flags else command


def build_upgrade_command() -> str:
    """Return the command that upgrades an agent of any version. Raises InvalidRequest without TLS."""
    return _build_curl_command(UPGRADE_SCRIPT_PATH)


def make_command_unattended(command: str) -> str:
    """Return the command for automation: it waits for the network, and fails if curl does.

    A shell that gets no script would succeed.
    """
    curl_command, _, shell_arguments = command.rpartition(_PIPE_TO_SHELL)
    download = f"{curl_command} --retry 9 --retry-connrefused"
    return f"({download} || echo exit 1) | {_SUDO_UNLESS_ROOT} sh{shell_arguments or _SCRIPT_ARGUMENTS} --yes"


def _build_curl_command(path: str) -> str:
    endpoint = _require_https_endpoint()
    return f"curl {endpoint.curl_options} {quote(f'{endpoint.url}{path}')}{_PIPE_TO_SHELL}"
