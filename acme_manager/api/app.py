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
from hypercorn.typing import HTTPScope
from quart import Blueprint, Quart, Request, Response
from quart.routing import QuartRule
from quart.typing import ResponseReturnValue
from quart_trio import QuartTrio
from quart_trio.asgi import TrioASGIHTTPConnection
from werkzeug.datastructures import Headers
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response as WerkzeugResponse

from acme_manager.api import (
    approvals,
    audit,
    bulk_operations,
    certificates,
    cluster,
    crls,
    issuers,
    key_compromise,
    private_ca,
    system,
    teams,
    tokens,
)
from acme_manager.api import hosts as reports
from acme_manager.api.auth import bearer_of, sends_token, typed
from acme_manager.api.capacity import EXTENSION as SHARES
from acme_manager.api.capacity import Capacity, Shares
from acme_manager.api.forward import EXTENSION, REFUSED, Forwarder
from acme_manager.api.middleware import Observer, note_plain, note_request, request_id
from acme_manager.api.problems import problem_response
from acme_manager.api.request import HOP, NEEDS_TLS, NO_ROOM, PATHS_WITHOUT_TLS, ApiRequest, current_request, is_browser
from acme_manager.config.model import Flags
from acme_manager.domain.sanitize import refuse_private_keys
from acme_manager.domain.sizes import BODY, CRL_BODY
from acme_manager.domain.token import split_bearer
from acme_manager.errors import AcmeManagerError, Busy, NeedsTls, NotAuthenticated
from acme_manager.services.wiring import Services

_ABOUT_STATE = ("/api/", "/ui/")  # responses need the loaded certificates and tokens
_MANUAL = "/ui/manual"  # needs no state, and is needed most while the storage is down
_CERTIFICATES = "/api/v1/certificate"
_OF_OWNERS = (_CERTIFICATES, "/api/v1/events")  # a token reads only its owner's data here
_TAKES_CRL = re.compile(r"/api/v1/issuers/[^/]+/revocations/restore")
_REST_OF_BODY = 5.0  # for a client to send the rest of a refused request
_ROUTES = (
    certificates.routes,
    certificates.check_routes,
    key_compromise.routes,
    reports.event_routes,
    reports.discovery_routes,
    reports.finding_routes,
    reports.routes,
    bulk_operations.routes,
    bulk_operations.cleanup_routes,
    cluster.resync_routes,
    reports.invitation_routes,
    issuers.routes,
    crls.routes,
    private_ca.routes,
    system.forecast_routes,
    issuers.rate_limit_routes,
    tokens.routes,
    teams.routes,
    approvals.routes,
    approvals.question_routes,
    system.plugin_routes,
    audit.routes,
    system.worker_routes,
    cluster.routes,
    system.routes,
    reports.package_routes,
    system.swagger_routes,
)
_Send = Callable[[dict[str, Any]], Awaitable[None]]


class ApiSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of the API, in seconds and bytes."""

    max_body: int = BODY
    body_timeout: float | None = 300.0  # for the whole body to arrive
    response_timeout: float = 15.0  # for a client to read its response; less than the server's `drain` time

    @classmethod
    def from_flags(cls, flags: Flags) -> ApiSettings:
        """Use `-server.http-read-timeout`; 0 means no limit, as in Go."""
        return cls(body_timeout=flags.http_read_timeout or None)


class PatientHTTPConnection(TrioASGIHTTPConnection):
    """An ASGI connection that finishes sending the response before the request's nursery is cancelled.

    When a response ends, Hypercorn restarts its idle timer inside the sending task. Quart-Trio's own class cancels that
    task, because the end of the response also causes an `http.disconnect`. The timer would never start, idle
    connections would stay open forever, and a shutdown would wait for them.
    """

    def __init__(self, app: Quart, scope: HTTPScope) -> None:
        scope = _with_single_slashes(scope)
        super().__init__(app, {**scope, "path": _TWICE.sub("", scope["path"])})

    def _create_request_from_scope(self, send: Any) -> Request:
        """Allow a larger body where agents send a CRL. Bodies are buffered, so only for callers with credentials."""
        request = super()._create_request_from_scope(send)
        if _TAKES_CRL.fullmatch(request.path) and _has_credentials(request, self.app.extensions["acme_manager"]):
            request.body = request.body_class(request.content_length, CRL_BODY)
        return request

    async def handle_request(self, nursery: trio.Nursery, request: ApiRequest, send: object) -> None:  # type: ignore[override]
        """Send the response, then cancel the request's nursery."""
        response = await self.app.handle_request(request)
        stream_timeout = getattr(response, "timeout", ...)
        if stream_timeout is ...:
            with trio.move_on_after(self.app.config["RESPONSE_TIMEOUT"], shield=True):
                await self._send_response(send, response)  # type: ignore[arg-type]
        else:
            await self._send_stream(send, response, stream_timeout)  # type: ignore[arg-type]
        nursery.cancel_scope.cancel()

    async def _send_stream(self, send: _Send, response: Response, limit: float) -> None:
        """Send a streamed response until the client disconnects. Only the last chunk is shielded from cancellation."""
        with trio.move_on_after(limit) as scope:

            async def send_shielding_last_chunk(event: dict[str, Any]) -> None:
                if event["type"] == "http.response.body" and not event.get("more_body"):
                    scope.shield = True
                await send(event)

            await self._send_response(send_shielding_last_chunk, response)  # type: ignore[arg-type]


class _Route(QuartRule):
    """A route that skips compiling its URL builders, which are unused and took half of a node's start-up time.

    Routes with defaults keep their builders, because Werkzeug itself calls them.
    """

    def _compile_builder(self, append_unknown: bool = True) -> Callable[..., tuple[str, str]]:
        return super()._compile_builder(append_unknown) if self.defaults else _build_nothing


def _build_nothing(_route: _Route, **_values: object) -> NoReturn:
    raise NotImplementedError("url_for() is not supported for this route; please report this as a bug")


class Api(QuartTrio):
    """The ASGI application that serves the API. Starts no tasks. `extra_blueprints` are the pages of the web UI."""

    url_rule_class = _Route  # type: ignore[assignment]
    asgi_http_class = PatientHTTPConnection
    request_class = ApiRequest

    def __init__(
        self, services: Services, settings: ApiSettings, forwarder: Forwarder, more: Sequence[Blueprint] = ()
    ) -> None:
        super().__init__("acme_manager.api", static_folder=None)
        self._services = self.extensions["acme_manager"] = services
        self.url_map.strict_slashes = True
        self.url_map.redirect_defaults = False  # these redirects would contain the client's Host header
        self.url_map.merge_slashes = False  # _collapse_slashes does this without redirects
        self._observer = Observer(services.registry, services.tokens)
        self.extensions[EXTENSION] = forwarder
        self.shares = self.extensions[SHARES] = Shares(Capacity.here())
        self.config["MAX_CONTENT_LENGTH"] = settings.max_body
        self.config["BODY_TIMEOUT"] = settings.body_timeout
        self.config["RESPONSE_TIMEOUT"] = settings.response_timeout
        for blueprint in (*_ROUTES, *more):
            self.register_blueprint(blueprint)

    async def handle_request(self, request: ApiRequest) -> Response | WerkzeugResponse:  # type: ignore[override]
        """Serve a request, and give it an ID, count it and log it regardless of the outcome.

        Overriding this method is cheaper than Quart's hooks, and also covers requests whose caller disconnected.
        """
        started_at = trio.current_time()
        request.request_id = request_id(request.headers.get("X-Request-ID", ""))
        response: Response | None = None
        in_flight = self._observer.in_flight
        in_flight.inc()
        try:
            response = await super().handle_request(request)  # type: ignore[assignment]
            assert response is not None
            response.headers["X-Request-ID"] = request.request_id
            if request.is_marked(NO_ROOM) or not await _may_continue(request, response):
                response.headers["Connection"] = "close"
            if response.status_code == 204:  # no content, so no content headers (RFC 9110 section 8.6)
                response.headers.pop("Content-Type", None)
                response.headers.pop("Content-Length", None)
            if request.owner:
                response.headers["Owner"] = _header_safe(request.owner)
            if request.renewal_due:
                response.headers["Token-Renewal"] = "due"
            if request.ignored:
                response.headers["Ignored-Fields"] = _header_safe(request.ignored)
            keep_below_path(request, response.headers, self._services.settings.config.ui.external_url)
        finally:
            in_flight.dec()
            self.shares.leave(request)
            self._observer.finish(request, response, trio.current_time() - started_at)
            note_request(self._services, request, self.view_functions.get(request.endpoint or ""), response)
            note_plain(self._services, request)
        return response

    async def dispatch_request(self, *context: Any) -> ResponseReturnValue:  # its class varies with Quart's version
        """Check the URL, TLS, capacity and start-up state, then run the route's handler.

        A private key in the URL is refused: redirects would repeat the key, and browsers and proxies store URLs.
        """
        request = current_request()
        query = unquote_plus(request.query_string.decode("latin-1"))
        # The login page has another URL in its query string, so that URL's parameters are encoded twice.
        refuse_private_keys((request.path, query, unquote_plus(query)), "address")
        if request.is_marked(NEEDS_TLS) and not request.path.startswith(PATHS_WITHOUT_TLS):
            return lead_to_https(request)
        if request.is_marked(NO_ROOM) and sends_token():
            raise Busy("this node has too many open connections: retry in a few seconds, or use another node")
        if request.path.startswith(_ABOUT_STATE) and not request.path.startswith(_MANUAL):
            # Wait until this node can serve the request, or has the leader's response.
            token_id = _reader(request)
            read_from_leader = None
            if token_id and request.path.startswith(_CERTIFICATES):
                read_from_leader = partial(self.extensions[EXTENSION].read, request)
            leader_response: Response | None = await self._services.start.wait(token_id, read_from_leader)
            if leader_response is not None:
                return leader_response
        return await super().dispatch_request(*context)

    async def handle_user_exception(self, error: Exception | BaseExceptionGroup) -> Response | HTTPException:
        """Turn an error into a problem document; redirects and the like are left as they are."""
        if isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled):
            raise error
        if isinstance(error, HTTPException) and error.code is not None and error.code < 400:
            return error
        return problem_response(error, current_request())

    async def handle_exception(self, error: Exception) -> Response:
        """Turn an error that was raised outside of a handler into a problem document."""
        return problem_response(error, current_request())


def _has_credentials(request: Request, services: Services) -> bool:
    """Return whether a request has a valid token or API key, without recording anything."""
    try:
        if "X-API-Key" in request.headers:
            services.tokens.check_api_key(typed(request.headers["X-API-Key"]))
        else:
            services.tokens.authenticate(bearer_of(request.headers.get("Authorization", "")))
    except AcmeManagerError:
        return False
    return True


def _reader(request: ApiRequest) -> str:
    """Return the token ID of a request that only reads its owner's certificates, or "" for any other request."""
    if request.method == "GET" and request.path.startswith(_OF_OWNERS):
        with suppress(NotAuthenticated):
            return split_bearer(bearer_of(request.headers.get("Authorization", "")))[0]
    return ""


async def _may_continue(request: ApiRequest, response: Response) -> bool:
    """Return whether the connection can carry another request, after draining the body of a refused request.

    The client may still be sending that body. Unless the body is read, the server would have to close the connection
    while the client sends its next request.
    """
    if "Transfer-Encoding" in request.headers and "Content-Length" in request.headers:
        return False  # the two may disagree about where the request ends (RFC 9112 section 6.1)
    if response.status_code < 400 or request.method in {"GET", "HEAD"}:
        return True
    with trio.move_on_after(_REST_OF_BODY), suppress(HTTPException):
        await request.get_data(cache=False)
        return True
    return False


def _with_single_slashes(scope: HTTPScope) -> HTTPScope:
    """Collapse repeated slashes in the path: agents whose server URL ends with a slash request `/api/v1//…`.

    The Go program redirects such requests. This server doesn't: a client may drop its token or body on a redirect, and
    a redirect should contain nothing that a client has sent.
    """
    if "//" not in scope["path"]:
        return scope
    path = re.sub("//+", "/", scope["path"])
    raw_path = re.sub(b"//+", b"/", scope["raw_path"])
    return {**scope, "path": path, "raw_path": raw_path}


def _header_safe(text: str) -> str:
    """Replace the unprintable characters in text from a request, which a header can't contain."""
    if text.isascii() and text.isprintable():
        return text
    return "".join(character if character.isprintable() else "?" for character in text)


# Programs follow the URLs in `Location` and `Link` with their credentials, possibly through a proxy that serves this
# server under a path prefix. There, `/api/v1/operations/7` leads to another application if it is resolved correctly
# (RFC 9110 section 10.2.2). Some programs append the URL to the server's base URL instead, which works. The relative
# form `api/v1/operations/7` suits both: correct resolution duplicates the route's prefix, and the server removes the
# duplicate. Clients without a proxy get the absolute path.

_LINKED = re.compile(r"</([^>?]*)")
_TWICE = re.compile(r"(/api/v1/[a-z]+)(?=\1/)")


def keep_below_path(request: ApiRequest, headers: Headers, external_url: str) -> None:
    """Make the URLs in `Location` and `Link` relative if a proxy may add a path prefix.

    Only the node that the client or its proxy has reached changes the headers.
    """
    location = headers.get("Location")
    link = headers.get("Link")
    if not (location or link) or HOP in request.headers or not request.may_be_below_path(external_url):
        return
    if location:
        headers["Location"] = location.removeprefix("/")
    if link:  # other pages of the same list; a client that resolves URLs gets only the query string
        client_resolves_urls = _TWICE.search(request.scope["raw_path"].decode("latin-1"))
        headers["Link"] = _LINKED.sub("<" if client_resolves_urls else r"<\1", link)


def lead_to_https(request: ApiRequest) -> Response:
    """Redirect a browser to the same URL with HTTPS, and refuse all other clients.

    A redirected program might keep sending its credentials without TLS, unnoticed. A browser behind a proxy may use TLS
    already, and would be redirected forever. Some proxies, such as HAProxy, can only be detected by the port in `Host`.
    """
    _, port = request.scope["server"] or ("", None)
    came_directly = not request.is_proxied and request.host.rpartition(":")[2] == str(port)
    if request.method in {"GET", "HEAD"} and is_browser() and came_directly:
        target = b"?".join(filter(None, (request.scope["raw_path"], request.query_string))).decode("latin-1")
        response = Response(b"", 307, headers={"Location": f"https://{request.host}{target}"})
    else:
        response = problem_response(NeedsTls(), request)
        if HOP in request.headers:  # forwarded by another node, which soon learns that TLS is required and retries
            response.headers[HOP] = REFUSED
    response.headers["Connection"] = "close"
    return response
