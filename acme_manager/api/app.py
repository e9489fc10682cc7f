"""The HTTP application: its routes, and what happens around every request."""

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

_ABOUT_STATE = ("/api/", "/ui/")  # paths whose answers need the certificates and tokens
_MANUAL = "/ui/manual"  # needs no state, and is needed most while the storage is down
_CERTIFICATES = "/api/v1/certificate"
_OF_OWNERS = (_CERTIFICATES, "/api/v1/events")  # of these, tokens read what their owners have
_TAKES_CRL = re.compile(r"/api/v1/issuers/[^/]+/revocations/restore")
_REST_OF_BODY = 5.0  # seconds that a client has to send the rest of a request that has been refused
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
    """Lets the server finish a response before the request's nursery is cancelled.

    When a response ends, Hypercorn restarts its idle timer inside the task that sends. Quart-Trio's own class cancels
    that task because of the `http.disconnect` that the end also causes: the timer would never start, idle connections
    would stay open for ever, and a shutdown would wait for them.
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
        """Respond, then end the request."""
        response = await self.app.handle_request(request)
        own_limit = getattr(response, "timeout", ...)
        if own_limit is ...:
            with trio.move_on_after(self.app.config["RESPONSE_TIMEOUT"], shield=True):
                await self._send_response(send, response)  # type: ignore[arg-type]
        else:
            await self._send_stream(send, response, own_limit)  # type: ignore[arg-type]
        nursery.cancel_scope.cancel()

    async def _send_stream(self, send: _Send, response: Response, limit: float) -> None:
        """Send a stream until its client disconnects. Only its last part is shielded, as other responses are."""
        with trio.move_on_after(limit) as scope:

            async def watched(event: dict[str, Any]) -> None:
                if event["type"] == "http.response.body" and not event.get("more_body"):
                    scope.shield = True
                await send(event)

            await self._send_response(watched, response)  # type: ignore[arg-type]


class _Route(QuartRule):
    """A route without functions that build its URL: nobody calls them, and compiling them took half of a node's start.

    Werkzeug itself calls those of routes with defaults.
    """

    def _compile_builder(self, append_unknown: bool = True) -> Callable[..., tuple[str, str]]:
        return super()._compile_builder(append_unknown) if self.defaults else _build_nothing


def _build_nothing(_route: _Route, **_values: object) -> NoReturn:
    raise NotImplementedError("url_for() is not supported for this route; please report this as a bug")


class Api(QuartTrio):
    """An ASGI application for these services, which starts no tasks. `more` are the pages of the web UI."""

    url_rule_class = _Route  # type: ignore[assignment]
    asgi_http_class = PatientHTTPConnection
    request_class = ApiRequest

    def __init__(
        self, services: Services, settings: ApiSettings, forwarder: Forwarder, more: Sequence[Blueprint] = ()
    ) -> None:
        super().__init__("acme_manager.api", static_folder=None)
        self._services = self.extensions["acme_manager"] = services
        self.url_map.strict_slashes = True
        self.url_map.redirect_defaults = False  # its redirects have the host that the client has sent
        self.url_map.merge_slashes = False  # done without redirects, see _with_single_slashes
        self._observer = Observer(services.registry, services.tokens)
        self.extensions[EXTENSION] = forwarder
        self.shares = self.extensions[SHARES] = Shares(Capacity.here())
        self.config["MAX_CONTENT_LENGTH"] = settings.max_body
        self.config["BODY_TIMEOUT"] = settings.body_timeout
        self.config["RESPONSE_TIMEOUT"] = settings.response_timeout
        for routes in (*_ROUTES, *more):
            self.register_blueprint(routes)

    async def handle_request(self, request: ApiRequest) -> Response | WerkzeugResponse:  # type: ignore[override]
        """Serve a request. Whatever happens, it gets an ID, and is counted and logged.

        This is cheaper than Quart's hooks, and unlike them also covers requests whose caller disconnected.
        """
        began = trio.current_time()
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
            if response.status_code == 204:  # it has no content, so nothing describes it (RFC 9110 section 8.6)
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
            self._observer.finish(request, response, trio.current_time() - began)
            note_request(self._services, request, self.view_functions.get(request.endpoint or ""), response)
            note_plain(self._services, request)
        return response

    async def dispatch_request(self, *context: Any) -> ResponseReturnValue:  # whose class depends on Quart's version
        """Refuse a private key in the address: redirects would repeat it, and browsers and proxies keep it."""
        request = current_request()
        query = unquote_plus(request.query_string.decode("latin-1"))
        # The log-in page has another address in its own: what was encoded there was encoded twice.
        refuse_private_keys((request.path, query, unquote_plus(query)), "address")
        if request.is_marked(NEEDS_TLS) and not request.path.startswith(PATHS_WITHOUT_TLS):
            return lead_to_https(request)
        if request.is_marked(NO_ROOM) and sends_token():
            raise Busy("this node has too many open connections: retry in a few seconds, or use another node")
        if request.path.startswith(_ABOUT_STATE) and not request.path.startswith(_MANUAL):
            # Wait until this node can serve the request, or has the leader's response.
            reader, ask = _reader(request), None
            if reader and request.path.startswith(_CERTIFICATES):
                ask = partial(self.extensions[EXTENSION].read, request)
            answer: Response | None = await self._services.start.wait(reader, ask)
            if answer is not None:
                return answer
        return await super().dispatch_request(*context)

    async def handle_user_exception(self, error: Exception | BaseExceptionGroup) -> Response | HTTPException:
        """Turn an error into a problem document; redirects and the like are left as they are."""
        if isinstance(error, BaseExceptionGroup) and error.subgroup(trio.Cancelled):
            raise error
        if isinstance(error, HTTPException) and error.code is not None and error.code < 400:
            return error
        return problem_response(error, current_request())

    async def handle_exception(self, error: Exception) -> Response:
        """Do the same for errors raised outside of a handler."""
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
    """Return the ID of the token with which a request reads certificates; empty if it may need more than those."""
    if request.method == "GET" and request.path.startswith(_OF_OWNERS):
        with suppress(NotAuthenticated):
            return split_bearer(bearer_of(request.headers.get("Authorization", "")))[0]
    return ""


async def _may_continue(request: ApiRequest, response: Response) -> bool:
    """Return whether the connection can carry another request.

    The rest of a refused request may still be on its way. Without it, the server would have to close the connection
    while its client sends the next request.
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
    """Read repeated slashes in a path as one: agents whose server address ends with a slash ask for `/api/v1//…`.

    The Go program redirects them. We don't: a client may lose its token or its body on the way, and a redirect should
    contain nothing that a client has sent.
    """
    if "//" not in scope["path"]:
        return scope
    path, raw_path = re.sub("//+", "/", scope["path"]), re.sub(b"//+", b"/", scope["raw_path"])
    return {**scope, "path": path, "raw_path": raw_path}


def _header_safe(text: str) -> str:
    """Replace the characters of a text from a request that a header can't contain."""
    return text if text.isascii() and text.isprintable() else "".join(c if c.isprintable() else "?" for c in text)


# Addresses of ours that programs follow, with their credentials, through a proxy that has the server below a path:
# `/api/v1/operations/7` leads to another application if it is resolved as it should be (RFC 9110 section 10.2.2).
# Some programs add it to the server's address instead, and arrive. `api/v1/operations/7` serves both: resolved, it has
# the way there twice, which is read as once. Whoever comes without a proxy gets the first form, as ever.

_LINKED = re.compile(r"</([^>?]*)")
_TWICE = re.compile(r"(/api/v1/[a-z]+)(?=\1/)")


def keep_below_path(request: ApiRequest, headers: Headers, external_url: str) -> None:
    """Change the addresses in the headers of a response, on the node that the client or its proxy has reached."""
    location, link = headers.get("Location"), headers.get("Link")
    if not (location or link) or HOP in request.headers or not request.may_be_below_path(external_url):
        return
    if location:
        headers["Location"] = location.removeprefix("/")
    if link:  # other pages of the same list; who resolves addresses gets a short one
        resolved = _TWICE.search(request.scope["raw_path"].decode("latin-1"))
        headers["Link"] = _LINKED.sub("<" if resolved else r"<\1", link)


def lead_to_https(request: ApiRequest) -> Response:
    """Send a browser to the same address with TLS, and refuse everybody else.

    A program might go on to send its credentials without TLS, and nobody would notice. Behind a proxy, the browser may
    use TLS already, and would come back for ever: some, like HAProxy, only show by the port that they are there.
    """
    _, port = request.scope["server"] or ("", None)
    came_directly = not request.is_proxied and request.host.rpartition(":")[2] == str(port)
    if request.method in {"GET", "HEAD"} and is_browser() and came_directly:
        target = b"?".join(filter(None, (request.scope["raw_path"], request.query_string))).decode("latin-1")
        response = Response(b"", 307, headers={"Location": f"https://{request.host}{target}"})
    else:
        response = problem_response(NeedsTls(), request)
        if HOP in request.headers:  # another node, which learns within a moment that it has to use TLS, and asks again
            response.headers[HOP] = REFUSED
    response.headers["Connection"] = "close"
    return response
