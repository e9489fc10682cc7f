"""The ASGI application: registers the routes, and wraps every request with IDs, limits, metrics and logging."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn
from urllib.parse import unquote_plus

import msgspec
import trio
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, HTTPScope
from quart import Blueprint, Quart, Request, Response
from quart.routing import QuartRule
from quart.typing import ResponseReturnValue
from quart.wrappers.request import Body
from quart_trio import QuartTrio
from quart_trio.asgi import TrioASGIHTTPConnection
from werkzeug.datastructures import Headers
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response as WerkzeugResponse

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import AcmeManagerError, NodeBusy, NotAuthenticated, TlsRequired
from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.limits.sizes import MAX_BODY_BYTES, MAX_CRL_BODY_BYTES
from acme_manager.domain.text.sanitize import refuse_private_keys
from acme_manager.server.http_server.forwarding.forward import (
    FORWARDER_EXTENSION,
    HOP_REFUSED,
    LeaderForwarder,
    always_runs_on_leader,
)
from acme_manager.server.http_server.listener.capacity import REQUEST_LIMITER_EXTENSION as SHARES
from acme_manager.server.http_server.listener.capacity import ConcurrentRequestLimiter, ConnectionLimits
from acme_manager.server.http_server.middleware import (
    RequestLogAndMetrics,
    choose_request_id,
    record_plain_http_client,
    record_request_in_audit_log,
)
from acme_manager.server.http_server.requests.auth import (
    confirm_bearer_token,
    confirm_user_key,
    decode_utf8_header,
    has_bearer_authorization,
    parse_bearer_token,
)
from acme_manager.server.http_server.requests.copy_mode import refuse_changes_and_agents
from acme_manager.server.http_server.requests.ignored_input import reject_ignored_input
from acme_manager.server.http_server.requests.outdated_programs import refuse_changes_of_outdated_cli
from acme_manager.server.http_server.requests.plain_http import record_exposed_credentials
from acme_manager.server.http_server.requests.refusals import collect_refused_parameters
from acme_manager.server.http_server.requests.request import (
    HOP_HEADER,
    NEEDS_TLS_EXTENSION,
    OVER_CAPACITY_EXTENSION,
    PATHS_WITHOUT_TLS,
    ApiRequest,
    current_request,
    is_browser_request,
)
from acme_manager.server.http_server.responses.absence import read_confirming_absence
from acme_manager.server.http_server.responses.list_snapshots import SNAPSHOTS_EXTENSION, ListSnapshots
from acme_manager.server.http_server.responses.problems import build_problem_response
from acme_manager.server.services.wiring import Services

_PATHS_NEEDING_STATE = ("/api/", "/ui/")  # responses need the loaded certificates and tokens
_MANUAL_PATH = "/ui/manual"  # needs no state, and is needed most while the storage is down
_CERTIFICATES_PATH = "/api/v1/certificate/"
_OWNER_SCOPED_PATHS = (_CERTIFICATES_PATH, "/api/v1/events")  # a token reads only its owner's data here
_CRL_UPLOAD_PATH = re.compile(r"/api/v1/issuers/[^/]+/revocations/restore")
_BODY_DRAIN_TIMEOUT_SECONDS = 5.0  # for a client to send the rest of a request whose body is not needed
_AsgiSend = Callable[[dict[str, Any]], Awaitable[None]]


class ApiLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of the API, in seconds and bytes."""

    max_body: int = MAX_BODY_BYTES
    body_timeout: float | None = 300.0  # for the whole body to arrive
    response_timeout: float = 15.0  # for a client to read its response; less than the server's `drain` time

    @classmethod
    def from_flags(cls, flags: Flags) -> ApiLimits:
        """Use `--server.http-read-timeout`; 0 means no limit, as in Go."""
        return cls(body_timeout=flags.http_read_timeout or None)


class ShieldedResponseConnection(TrioASGIHTTPConnection):
    """An ASGI connection that finishes sending the response before the request's nursery is cancelled.

    When a response ends, Hypercorn restarts its idle timer inside the sending task. Quart-Trio's own class cancels that
    task, because the end of the response also causes an `http.disconnect`. The timer would never start, idle
    connections would stay open forever, and a shutdown would wait for them.
    """

    def __init__(self, app: Quart, scope: HTTPScope) -> None:
        scope = _collapse_slashes(scope)
        super().__init__(app, {**scope, "path": _DUPLICATED_ROUTE_PREFIX.sub("", scope["path"])})

    def _create_request_from_scope(self, send: Any) -> Request:
        """Allow a larger body where agents send a CRL. Bodies are buffered, so only for callers with credentials."""
        request = super()._create_request_from_scope(send)
        if _CRL_UPLOAD_PATH.fullmatch(request.path) and _has_valid_credentials(
            request, self.app.extensions["acme_manager"]
        ):
            request.body = request.body_class(request.content_length, MAX_CRL_BODY_BYTES)
        return request

    async def __call__(self, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        """Serve one request, until its response has been sent or its client has disconnected."""
        request = self._create_request_from_scope(send)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_receive_until_disconnect, receive, request.body, nursery.cancel_scope)
            response = await self.app.handle_request(request)
            del request  # thousands of event streams would keep their parsed requests in memory
            stream_timeout = getattr(response, "timeout", ...)
            if stream_timeout is ...:
                with trio.move_on_after(self.app.config["RESPONSE_TIMEOUT"], shield=True):
                    await self._send_response(send, response)
            else:
                await self._send_streamed_response(send, response, stream_timeout)  # type: ignore[arg-type]
            nursery.cancel_scope.cancel()

    async def _send_streamed_response(self, send: _AsgiSend, response: Response, timeout: float) -> None:
        """Send a streamed response until the client disconnects. Only the last chunk is shielded from cancellation."""
        with trio.move_on_after(timeout) as scope:

            async def send_shielding_last_chunk(event: dict[str, Any]) -> None:
                if event["type"] == "http.response.body" and not event.get("more_body"):
                    scope.shield = True
                await send(event)

            await self._send_response(send_shielding_last_chunk, response)  # type: ignore[arg-type]


async def _receive_until_disconnect(receive: ASGIReceiveCallable, body: Body, request_scope: trio.CancelScope) -> None:
    """Fill a request's body, and cancel the request when its client disconnects."""
    message = await receive()
    while message["type"] == "http.request":
        body.append(message.get("body", b""))
        if not message.get("more_body"):
            body.set_complete()
        message = await receive()
    request_scope.cancel()


class _RouteWithoutUrlBuilder(QuartRule):
    """A route that skips compiling its URL builders, which are unused and took half of a node's start-up time.

    Routes with defaults keep their builders, because Werkzeug itself calls them.
    """

    def _compile_builder(self, append_unknown: bool = True) -> Callable[..., tuple[str, str]]:
        return super()._compile_builder(append_unknown) if self.defaults else _refuse_url_building


def _refuse_url_building(_route: _RouteWithoutUrlBuilder, **_values: object) -> NoReturn:
    raise NotImplementedError("url_for() is not supported for this route; please report this as a bug")


class ApiApplication(QuartTrio):
    """The ASGI application that serves the routes of `blueprints`. Starts no tasks."""

    url_rule_class = _RouteWithoutUrlBuilder  # type: ignore[assignment]
    asgi_http_class = ShieldedResponseConnection
    request_class = ApiRequest

    def __init__(
        self,
        services: Services,
        settings: ApiLimits,
        forwarder: LeaderForwarder,
        blueprints: Sequence[Blueprint],
    ) -> None:
        super().__init__("acme_manager.server.http_server", static_folder=None)
        self._services = self.extensions["acme_manager"] = services
        self.url_map.strict_slashes = True
        self.url_map.redirect_defaults = False  # these redirects would contain the client's Host header
        self.url_map.merge_slashes = False  # _collapse_slashes does this without redirects
        self._observer = RequestLogAndMetrics(services.registry, services.access.tokens)
        self.extensions[FORWARDER_EXTENSION] = forwarder
        self.extensions[SNAPSHOTS_EXTENSION] = ListSnapshots()
        self.request_limiter = self.extensions[SHARES] = ConcurrentRequestLimiter(
            ConnectionLimits.for_current_process()
        )
        self.config["MAX_CONTENT_LENGTH"] = settings.max_body
        self.config["BODY_TIMEOUT"] = settings.body_timeout
        self.config["RESPONSE_TIMEOUT"] = settings.response_timeout
        for blueprint in blueprints:
            self.register_blueprint(blueprint)

    async def handle_request(self, request: ApiRequest) -> Response | WerkzeugResponse:  # type: ignore[override]
        """Serve a request, and give it an ID, count it and log it regardless of the outcome.

        Overriding this method is cheaper than Quart's hooks, and also covers requests whose caller disconnected.
        """
        request.received_at = trio.current_time()
        request.request_id = choose_request_id(request.headers.get("X-Request-ID", ""))
        response: Response | None = None
        in_flight = self._observer.in_flight
        in_flight.inc()
        try:
            response = await super().handle_request(request)  # type: ignore[assignment]
            assert response is not None
            response.headers["X-Request-ID"] = request.request_id
            if (
                request.has_scope_extension(OVER_CAPACITY_EXTENSION)
                or not await _can_reuse_connection(request, response)
                or self._services.health.checker.is_stopping
            ):
                response.headers["Connection"] = "close"
            if response.status_code == 204:  # no content, so no content headers (RFC 9110 section 8.6)
                response.headers.pop("Content-Type", None)
                response.headers.pop("Content-Length", None)
            if request.owner:
                response.headers["Owner"] = _sanitize_header_value(request.owner)
            if request.is_token_renewal_due:
                response.headers["Token-Renewal"] = "due"
            if request.ignored_fields:
                response.headers["Ignored-Fields"] = _sanitize_header_value(request.ignored_fields)
            make_header_urls_relative(request, response.headers, self._services.settings.config.ui.external_url)
            await collect_refused_parameters(self._services, request, response.status_code)
        finally:
            in_flight.dec()
            self.request_limiter.release_slot(request)
            self._observer.record_request(request, response, trio.current_time() - request.received_at)
            record_request_in_audit_log(
                self._services, request, self.view_functions.get(request.endpoint or ""), response
            )
            record_plain_http_client(self._services, request)
            record_exposed_credentials(self._services, request)
        return response

    async def dispatch_request(self, *context: Any) -> ResponseReturnValue:  # its class varies with Quart's version
        """Check the URL, TLS, capacity and start-up state, then run the route's handler.

        A private key in the URL is refused: redirects would repeat the key, and browsers and proxies store URLs.
        """
        request = current_request()
        query = unquote_plus(request.query_string.decode("latin-1"))
        # The login page has another URL in its query string, so that URL's parameters are encoded twice.
        refuse_private_keys((request.path, query, unquote_plus(query)), "address")
        if request.has_scope_extension(NEEDS_TLS_EXTENSION) and not request.path.startswith(PATHS_WITHOUT_TLS):
            return redirect_to_https_or_refuse(request)
        is_over_capacity = request.has_scope_extension(OVER_CAPACITY_EXTENSION)
        if is_over_capacity and has_bearer_authorization() and request.path != "/metrics":
            raise NodeBusy("this node has too many open connections: retry in a few seconds, or use another node")
        if self._services.settings.common.test_copy:
            refuse_changes_and_agents(request)
        refuse_changes_of_outdated_cli(request)
        handler = self.view_functions.get(request.endpoint or "")
        await reject_ignored_input(request)
        needs_state = request.path.startswith(_PATHS_NEEDING_STATE) and not request.path.startswith(_MANUAL_PATH)
        if needs_state:
            # Wait until this node can serve the request, or has the leader's response.
            token_id = _get_certificate_reader_token_id(request)
            read_from_leader = None
            if token_id and request.path.startswith(_CERTIFICATES_PATH):
                read_from_leader = partial(self.extensions[FORWARDER_EXTENSION].forward_read, request)
            leader_response: Response | None = await self._services.startup_gate.wait_for_state(
                token_id, read_from_leader
            )
            if leader_response is not None:
                return leader_response
            await self._services.issuer_settings.store.wait_until_current()
        if has_bearer_authorization() and not always_runs_on_leader(handler):
            await confirm_bearer_token()
        if "X-API-Key" in request.headers and not always_runs_on_leader(handler):
            await confirm_user_key()
        run_handler = partial(super().dispatch_request, *context)
        if needs_state and request.method in {"GET", "HEAD"}:
            return await read_confirming_absence(run_handler)
        return await run_handler()

    async def handle_user_exception(self, error: Exception | BaseExceptionGroup) -> Response | HTTPException:
        """Turn an error into a problem document; redirects and the like are left as they are."""
        if isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled):
            raise error
        if isinstance(error, HTTPException) and error.code is not None and error.code < 400:
            return error
        return build_problem_response(error, current_request())

    async def handle_exception(self, error: Exception) -> Response:
        """Turn an error that was raised outside of a handler into a problem document."""
        return build_problem_response(error, current_request())


def _has_valid_credentials(request: Request, services: Services) -> bool:
    """Return whether a request has a valid token or API key, without recording anything."""
    try:
        if "X-API-Key" in request.headers:
            services.access.tokens.authenticate_api_key(decode_utf8_header(request.headers["X-API-Key"]))
        else:
            services.access.tokens.authenticate(parse_bearer_token(request.headers.get("Authorization", "")))
    except AcmeManagerError:
        return False
    return True


def _get_certificate_reader_token_id(request: ApiRequest) -> str:
    """Return the token ID of a request that only reads its owner's certificates, or "" for any other request."""
    if request.method == "GET" and request.path.startswith(_OWNER_SCOPED_PATHS):
        with suppress(NotAuthenticated):
            return decode_bearer_token(parse_bearer_token(request.headers.get("Authorization", "")))[0]
    return ""


async def _can_reuse_connection(request: ApiRequest, response: Response) -> bool:
    """Return whether the connection can carry another request, after draining a body that no handler has read.

    The client may still be sending that body. Unless the body is read, the server would have to close the connection
    while the client sends its next request.
    """
    if "Transfer-Encoding" in request.headers and "Content-Length" in request.headers:
        return False  # the two may disagree about where the request ends (RFC 9112 section 6.1)
    if request.method in {"GET", "HEAD"}:
        return True
    with trio.move_on_after(_BODY_DRAIN_TIMEOUT_SECONDS), suppress(HTTPException):
        body = await request.read_body_bytes(cache=False)
        if response.status_code >= 400:
            request.refused_body = body
        return True
    return False


def _collapse_slashes(scope: HTTPScope) -> HTTPScope:
    """Collapse repeated slashes in the path: agents whose server URL ends with a slash request `/api/v1//…`.

    The Go program redirects such requests. This server doesn't: a client may drop its token or body on a redirect, and
    a redirect should contain nothing that a client has sent.
    """
    if "//" not in scope["path"]:
        return scope
    path = re.sub("//+", "/", scope["path"])
    raw_path = re.sub(b"//+", b"/", scope["raw_path"])
    return {**scope, "path": path, "raw_path": raw_path}


def _sanitize_header_value(text: str) -> str:
    """Replace the unprintable characters in text from a request, which a header can't contain."""
    if text.isascii() and text.isprintable():
        return text
    return "".join(character if character.isprintable() else "?" for character in text)


# Programs follow the URLs in `Location` and `Link` with their credentials, possibly through a proxy that
# serves this server under a path prefix. There, `/api/v1/operations/7` leads to another application if it is resolved
# correctly (RFC 9110 section 10.2.2). Some programs append the URL to the server's base URL instead, which works. The
# relative form `api/v1/operations/7` suits both: correct resolution duplicates the route's prefix, and the server
# removes the duplicate. Clients without a proxy get the absolute path.

_LINK_TARGET_PATH = re.compile(r"</([^>?]*)")
_DUPLICATED_ROUTE_PREFIX = re.compile(r"(/api/v1/[a-z]+)(?=\1/)")


def make_header_urls_relative(request: ApiRequest, headers: Headers, external_url: str) -> None:
    """Make the URLs in `Location` and `Link` relative if a proxy may add a path prefix.

    Only the node that the client or its proxy has reached changes the headers.
    """
    location = headers.get("Location")
    link = headers.get("Link")
    if not (location or link) or HOP_HEADER in request.headers or not request.may_have_proxy_path_prefix(external_url):
        return
    if location:
        headers["Location"] = location.removeprefix("/")
    if link:  # other pages of the same list; a client that resolves URLs gets only the query string
        client_resolves_urls = _DUPLICATED_ROUTE_PREFIX.search(request.scope["raw_path"].decode("latin-1"))
        headers["Link"] = _LINK_TARGET_PATH.sub("<" if client_resolves_urls else r"<\1", link)


def redirect_to_https_or_refuse(request: ApiRequest) -> Response:
    """Redirect a browser to the same URL with HTTPS, and refuse all other clients.

    A redirected program might keep sending its credentials without TLS, unnoticed. A browser behind a proxy may use TLS
    already, and would be redirected forever. Some proxies, such as HAProxy, can only be detected by the port in
    `Host`.
    """
    _, port = request.scope["server"] or ("", None)
    came_directly = not request.is_proxied and request.host.rpartition(":")[2] == str(port)
    if request.method in {"GET", "HEAD"} and is_browser_request() and came_directly:
        target = b"?".join(filter(None, (request.scope["raw_path"], request.query_string))).decode("latin-1")
        response = Response(b"", 307, headers={"Location": f"https://{request.host}{target}"})
    else:
        is_admin_cli = request.headers.get("User-Agent", "").startswith("acme-manager/")
        response = build_problem_response(TlsRequired(may_be_agent=not is_admin_cli), request)
        # The request was forwarded by another node, which soon learns that TLS is required and retries.
        if HOP_HEADER in request.headers:
            response.headers[HOP_HEADER] = HOP_REFUSED
    response.headers["Connection"] = "close"
    return response
