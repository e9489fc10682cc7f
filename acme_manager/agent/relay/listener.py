"""Accepts challenge requests from untrusted clients. Only the token of a request is passed on.

A request that the server doesn't answer may be for another ACME client. The relay redirects such a request to the same
path with a marker, and the web server's route leaves marked requests to the site. The route for nginx intercepts the
redirect, and gives the request to the site at once.

The relay itself answers the server's name challenges (`name_challenges.py`). Neither the server nor a site gets them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import h11
import trio

from acme_manager.agent.relay.name_challenges import read_name_challenge
from acme_manager.agent.relay.settings import SETTINGS_FILE
from acme_manager.agent.relay.upstream import USER_AGENT, RelayResponse
from acme_manager.common.net.h11_workaround import prevent_header_backtracking
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, NAME_CHALLENGE_PREFIX, PASS_MARKER, PROBE_TOKEN

IDLE_TIMEOUT_SECONDS = 60.0
CLIENT_TIMEOUT_SECONDS = 5.0  # for the whole request, and again for the response
MAX_CONNECTIONS = 512
_MAX_REQUEST_BYTES = 8192
_CHALLENGE_TARGET = re.compile(
    rf"{re.escape(ACME_CHALLENGE_PATH)}(?P<token>[\w-]+)(?P<marker>\?{re.escape(PASS_MARKER)})?".encode()
)
_TOKEN_LENGTHS = range(22, 257)  # a CA's token is base64url, and has at least 128 bits (RFC 8555 section 8.3)
_NO_CHALLENGE = RelayResponse(HTTPStatus.NOT_FOUND, b"this is not the URL of an ACME challenge\n")
_NO_NAME_CHALLENGE = RelayResponse(HTTPStatus.NOT_FOUND, b"this host does not have that challenge\n")


class RelayListener:
    """Answers one request on each connection. `fetch` returns the response for a token, within its own timeout."""

    def __init__(
        self, fetch: Callable[[str], Awaitable[RelayResponse]], challenge_folder: Path = SETTINGS_FILE.parent
    ) -> None:
        self._fetch = fetch
        self._challenge_folder = challenge_folder
        self._connections: list[trio.CancelScope] = []  # oldest first
        self._idle_timeout = trio.CancelScope()

    async def serve_until_idle(self, listeners: Sequence[trio.SocketListener]) -> None:
        """Serve until no client has been connected for a while. Then close the listeners."""
        prevent_header_backtracking()
        self._reset_idle_timeout()
        async with trio.open_nursery() as handlers:  # outlives the timeout, so that a last client gets its response
            with self._idle_timeout:
                await trio.serve_listeners(self._serve_connection, list(listeners), handler_nursery=handlers)

    def _reset_idle_timeout(self) -> None:
        self._idle_timeout.deadline = math.inf if self._connections else trio.current_time() + IDLE_TIMEOUT_SECONDS

    async def _serve_connection(self, stream: trio.SocketStream) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            self._connections.pop(0).cancel()  # refusing the new client would let silent clients lock out the CA
        with trio.CancelScope() as scope, suppress(trio.BrokenResourceError, trio.TooSlowError):
            self._connections.append(scope)
            self._reset_idle_timeout()
            await self._exchange(stream)
        if scope in self._connections:
            self._connections.remove(scope)
        self._reset_idle_timeout()

    async def _exchange(self, stream: trio.SocketStream) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=_MAX_REQUEST_BYTES - 1)
        try:
            with trio.fail_after(CLIENT_TIMEOUT_SECONDS):
                request = await _receive_request(stream, connection)
        except h11.RemoteProtocolError as error:
            response = RelayResponse(HTTPStatus(error.error_status_hint), b"")
        else:
            if request is None:
                return
            response = await self._answer(request)
        with trio.fail_after(CLIENT_TIMEOUT_SECONDS):
            await stream.send_all(_encode_response(connection, response))

    async def _answer(self, request: h11.Request) -> RelayResponse:
        target = _CHALLENGE_TARGET.fullmatch(request.target)
        token = target["token"].decode() if target else ""
        if request.method == b"GET" and token.startswith(NAME_CHALLENGE_PREFIX):
            value = read_name_challenge(self._challenge_folder, token)
            return _NO_NAME_CHALLENGE if value is None else RelayResponse(HTTPStatus.OK, value)
        response = await self._ask_server(request, token)
        # A marked request has come through a route that leaves nothing to a site, or the relay has port 80 itself.
        if target is None or target["marker"] or token == PROBE_TOKEN or response.status is HTTPStatus.OK:
            return response
        return RelayResponse(HTTPStatus.TEMPORARY_REDIRECT, b"", location=f"{ACME_CHALLENGE_PATH}{token}?{PASS_MARKER}")

    async def _ask_server(self, request: h11.Request, token: str) -> RelayResponse:
        headers = dict(request.headers)
        if request.method != b"GET":
            return RelayResponse(HTTPStatus.METHOD_NOT_ALLOWED, b"")
        if b"transfer-encoding" in headers or headers.get(b"content-length", b"0") != b"0":
            return RelayResponse(HTTPStatus.BAD_REQUEST, b"a challenge request has no body\n")
        if len(token) not in _TOKEN_LENGTHS and token != PROBE_TOKEN:
            return _NO_CHALLENGE
        if headers.get(b"user-agent") == USER_AGENT:  # the server's own reverse proxy has a route to this relay
            return RelayResponse(HTTPStatus.LOOP_DETECTED, b"")
        return await self._fetch(token)


async def _receive_request(stream: trio.SocketStream, connection: h11.Connection) -> h11.Request | None:
    """Return a request's head; None if the client has left without a request. Raises h11.RemoteProtocolError."""
    bytes_left = _MAX_REQUEST_BYTES
    event = connection.next_event()
    while event is h11.NEED_DATA:
        data = await stream.receive_some(bytes_left)
        bytes_left -= len(data)
        connection.receive_data(data)
        event = connection.next_event()
    return event if isinstance(event, h11.Request) else None


def _encode_response(connection: h11.Connection, response: RelayResponse) -> bytes:
    headers = [
        ("Content-Type", response.content_type),
        ("Content-Length", str(len(response.body))),
        ("Cache-Control", "no-store"),
        ("Allow", "GET"),
        ("Connection", "close"),
    ]
    if response.location:
        headers.append(("Location", response.location))
    head = h11.Response(status_code=response.status, reason=response.status.phrase, headers=headers)
    return connection.send(head) + connection.send(h11.Data(response.body))
