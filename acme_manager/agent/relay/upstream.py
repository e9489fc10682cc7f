"""Asks the server's nodes for the response to a challenge."""

from __future__ import annotations

import re
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import httpx
import structlog
import trio

from acme_manager.agent.relay.settings import RelaySettings, read_relay_settings
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PASS_MARKER, PROBE_TOKEN, RELAY_WITHOUT_SERVER
from acme_manager.common.net.transport import ProxyAwareHttpTransport, read_response_body

_log = structlog.get_logger(__name__)
USER_AGENT = b"acme-manager-relay"
_TIMEOUT_SECONDS = 4.0  # CAs wait for about 10 s, and a site that redirects to HTTPS can ask the relay twice
_TIMEOUT_AFTER_NOT_FOUND_SECONDS = 1.0
_MAX_CONNECTIONS_PER_NODE = 8
_IDLE_CONNECTION_SECONDS = 5.0
_MAX_RESPONSE_BYTES = 4096
_KEY_THUMBPRINT = rb"\.[\w-]+"


class RelayResponse(NamedTuple):
    """All that the relay tells a client."""

    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain"
    location: str = ""


_NO_SERVER = RelayResponse(HTTPStatus.BAD_GATEWAY, RELAY_WITHOUT_SERVER)


class ChallengeFetcher:
    """Fetches challenge responses with the settings that are in a file at the time of each request."""

    def __init__(self, settings_file: Path, environ: Mapping[str, str]) -> None:
        self._settings_file = settings_file
        self._environ = environ
        self._settings: RelaySettings | None = None
        self._transports: Mapping[str, ProxyAwareHttpTransport] = {}  # by URL: a dead node blocks only its own pool

    async def fetch(self, token: str) -> RelayResponse:
        """Return the key authorization from any node, or else a node's 404, or else status 502.

        All nodes are asked at once, so that neither a dead node nor a node that is cut off from the leader fails the
        validation.
        """
        try:
            await self._reload_settings()
        except (OSError, ValueError) as error:
            _log.error(
                "the relay's settings are unusable. Restart the agent, which rewrites the file",
                file=str(self._settings_file),
                err=str(error),
            )
            return _NO_SERVER
        responses: dict[HTTPStatus, RelayResponse] = {}
        errors = dict.fromkeys(self._transports, f"no answer within {_TIMEOUT_SECONDS:g} s")
        timeout = trio.CancelScope(deadline=trio.current_time() + _TIMEOUT_SECONDS)

        async def ask_node(url: str, transport: ProxyAwareHttpTransport) -> None:
            try:
                response = await _request_challenge(transport, url, token)
            except (httpx.TransportError, httpx.InvalidURL) as error:
                errors[url] = str(error)
                return
            responses[response.status] = response
            is_final = response.status is HTTPStatus.OK or token == PROBE_TOKEN  # no node has the probe token
            remaining = 0 if is_final else _TIMEOUT_AFTER_NOT_FOUND_SECONDS
            timeout.deadline = min(timeout.deadline, trio.current_time() + remaining)

        with timeout:
            async with trio.open_nursery() as nursery:
                for url, transport in self._transports.items():
                    nursery.start_soon(ask_node, url, transport)
        if not responses:
            _log.warning("no server has answered a challenge request. Fix a cause in the err field", err=errors)
        return responses.get(HTTPStatus.OK) or responses.get(HTTPStatus.NOT_FOUND) or _NO_SERVER

    async def aclose(self) -> None:
        """Close the idle connections."""
        for transport in self._transports.values():
            await transport.aclose()

    async def _reload_settings(self) -> None:
        settings = read_relay_settings(self._settings_file)
        if settings == self._settings:
            return
        tls = settings.build_tls_context()
        environ = {**settings.proxy_variables, **self._environ}
        outdated = self._transports
        self._settings = settings
        self._transports = {
            url: ProxyAwareHttpTransport(
                tls, environ, max_connections=_MAX_CONNECTIONS_PER_NODE, idle_timeout=_IDLE_CONNECTION_SECONDS
            )
            for url in settings.urls
        }
        for transport in outdated.values():
            await transport.aclose()


async def _request_challenge(transport: httpx.AsyncBaseTransport, url: str, token: str) -> RelayResponse:
    """Return the responder's answer. Raises httpx.TransportError, also for other answers, such as a proxy's page."""
    # The marker gets the request through a reverse proxy in front of the server that has a challenge route itself.
    request = httpx.Request(
        "GET", f"{url}{ACME_CHALLENGE_PATH}{token}?{PASS_MARKER}", headers={b"User-Agent": USER_AGENT}
    )
    response = await transport.handle_async_request(request)
    body = await read_response_body(response, _MAX_RESPONSE_BYTES) or b""
    if response.status_code == HTTPStatus.OK and re.fullmatch(re.escape(token.encode()) + _KEY_THUMBPRINT, body):
        return RelayResponse(HTTPStatus.OK, body)
    if response.status_code == HTTPStatus.NOT_FOUND and str(ChallengeNotFound(token)).encode() in body:
        return RelayResponse(HTTPStatus.NOT_FOUND, body, "application/problem+json")
    raise httpx.RemoteProtocolError(
        f"the answer with status {response.status_code} is not from the HTTP-01 responder. If the server is behind a "
        f"reverse proxy, the proxy must forward {ACME_CHALLENGE_PATH}"
    )
