"""Sends requests to Vault: hvac builds them, and pooled connections send them.

hvac's classes pass each request to their adapter and return what that returns. Our adapter returns the request itself,
so that Trio sends it, where it can be cancelled, instead of a thread.
"""

from __future__ import annotations

import base64
import json
import math
import os
import ssl
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any
from urllib.parse import urlencode

import httpx
import structlog
import trio
from hvac.adapters import Adapter

from acme_manager.config.model import VaultConfig
from acme_manager.domain.encoding import from_json
from acme_manager.net.errors import causes, distrust, remedy_for
from acme_manager.net.pool import Connections, KeptConnections, body_of, new_request, parse_url
from acme_manager.net.tls import FollowedTrust, client_tls
from acme_manager.storage.errors import ErrorResponse, NoResponse, whose
from acme_manager.util.concurrency import Turn

Draft = Callable[[], httpx.Request]
"""A call of one of hvac's methods. Repeated for each attempt, because the token may have changed."""

_REDIRECTS = frozenset({301, 302, 307, 308})
_OF_GATEWAYS = frozenset({502, 503, 504})
_ALIKE = frozenset({404, 413, 429})  # same meaning from a proxy; others are Vault's only with a reason
_LEADERLESS = b"active cluster node not found"  # a standby sends this with status 500
_MOST_REDIRECTS = 3  # the active node may change meanwhile
_IDLE = 30.0  # older idle connections are not reused
_PHASES = 4  # each limited by the timeout: connecting, sending, response head, response body
_ROOTS = (
    "; for a private CA or a TLS proxy, add its root certificate to storage.vault.ca_file (restart if you set that "
    "for the first time)"
)
_EXTRA_SECONDS = "acme_manager.extra_seconds"
_LARGEST = 128 * 1024 * 1024  # four times the largest request that Vault accepts by default


def with_read_timeout(request: httpx.Request, seconds: float) -> httpx.Request:
    """Give Vault longer than usual to begin its response to a request."""
    timeouts = {**request.extensions["timeout"], "read": seconds}
    request.extensions = {**request.extensions, "timeout": timeouts, _EXTRA_SECONDS: seconds}
    return request


class DraftingAdapter(Adapter):  # type: ignore[type-arg]  # generic only in its stubs
    """Returns hvac's requests instead of sending them.

    `token` authenticates requests. Replacing it is a single assignment, which applies from the next request on.
    """

    def __init__(self, url: str, namespace: str, io_timeout: float, seen: SeenState | None = None) -> None:
        super().__init__(base_uri=url.rstrip("/"), namespace=namespace)
        self._seen = seen or SeenState()
        self._extensions = {"timeout": httpx.Timeout(io_timeout).as_dict()}

    def get_login_token(self, response: Mapping[str, Any]) -> str:
        """Return the token in the response to a login."""
        return str(response["auth"]["client_token"])

    def request(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str] | None = None,
        raise_exception: bool = True,  # noqa: ARG002  hvac's signature; nothing we call sets it
        **kwargs: Any,
    ) -> httpx.Request:
        """Return the request that hvac wants to send."""
        target = self.base_uri + url
        if kwargs.get("params"):
            target += "?" + urlencode(kwargs["params"])
        all_headers = {**(headers or {}), **self._headers(method)}
        body = b""
        if kwargs.get("json") is not None:
            body = json.dumps(kwargs["json"], separators=(",", ":")).encode()
            all_headers["Content-Type"] = "application/json"
        return new_request(method, parse_url(target), all_headers, body, self._extensions)

    def _headers(self, method: str) -> dict[str, str]:
        headers = {"X-Vault-Request": "true", **self._seen.headers(method)}
        if self.token:
            headers["X-Vault-Token"] = self.token
        if self.namespace:
            headers["X-Vault-Namespace"] = self.namespace
        return headers


class VaultTransport:
    """Sends the requests of an hvac adapter over pooled connections, using the proxies in the environment.

    `tls` is for another node's embedded storage.
    """

    def __init__(
        self, config: VaultConfig, *, io_timeout: float, connections: int, tls: ssl.SSLContext | None = None
    ) -> None:
        self.seen = SeenState()
        self.dated: tuple[str, float] = "", -math.inf  # the latest response's Date, and trio.current_time() then
        self._new_adapter = partial(DraftingAdapter, config.url, config.namespace, io_timeout, self.seen)
        self.adapter = self._new_adapter()
        self._embedded = config.socket is not None or tls is not None
        self.shown: Callable[[], bytes] = bytes  # returns Vault's certificate (PEM)
        self._wire: Connections | KeptConnections
        if self._embedded:
            tls = tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # not used for a socket
            self._wire = KeptConnections(tls, most=connections, idle=_IDLE, path=config.socket)
        else:
            tls = FollowedTrust(partial(client_tls, config.ca_file), *filter(None, [config.ca_file]))
            self._wire = Connections(tls, os.environ, most=connections, idle=_IDLE)
            self.shown = tls.shown
        self.close = self._wire.aclose  # idle connections
        self._turns = trio.CapacityLimiter(connections)
        self._longest = _PHASES * io_timeout
        self._unnamed = DraftingAdapter(config.url, "", io_timeout)
        self._active_node = ActiveNode(self._unnamed.base_uri, self.look)
        self._server = httpx.URL(config.url).netloc.decode("ascii")

    def adapter_for(self, token: str) -> DraftingAdapter:
        """Create a second adapter, for requests with a token other than the current one."""
        adapter = self._new_adapter()
        adapter.token = token
        adapter.base_uri = self.adapter.base_uri
        return adapter

    async def run(self, draft: Draft, *, abandon: bool) -> dict[str, Any]:
        """Send a request and return the response's JSON; a response without a body is an empty dict.

        With `abandon_on_cancel`, a cancelled caller returns immediately: use it for reads. Otherwise the caller waits
        for the response, at most for the transport's timeout, and so knows the outcome. Raises VaultNoResponseError and
        VaultResponseError.

        Redirects are followed, because a standby uses them to refer to the active node. Embedded storage has no active
        node if it reports so, or if it redirects, which would lead to the last active node.
        """
        async with Turn(self._turns):
            with self._told(abandon=abandon) as timeout_scope:
                if self.seen.index or self._embedded:
                    self.adapter.base_uri = self._unnamed.base_uri
                else:
                    self.adapter.base_uri = await self._active_node.address()
                request = draft()
                redirects = 0
                timeout_scope.deadline += request.extensions.get(_EXTRA_SECONDS, 0.0)
                while redirects <= _MOST_REDIRECTS:
                    response, body = await self._exchange(request)
                    leaderless = response.status_code == httpx.codes.INTERNAL_SERVER_ERROR and _LEADERLESS in body
                    if self._embedded and (leaderless or response.status_code in _REDIRECTS):
                        raise NoResponse("has no active node", self._server)
                    if response.status_code in _REDIRECTS:
                        request = self._redirected(request, response.headers.get("Location", ""))
                        redirects += 1
                        continue
                    self.seen.note(request.method, response.headers)
                    self.dated = response.headers.get("Date", ""), trio.current_time()
                    self._active_node.note(answered=True)
                    try:
                        return _read(response, body)
                    except ErrorResponse as error:
                        if not self.seen.may_ask_again(error):
                            raise
                    request = draft()
                    redirects = 0
                raise NoResponse("redirects too many times; it may have no active node", self._server)

    @contextmanager
    def _told(self, *, abandon: bool) -> Iterator[trio.CancelScope]:
        """Limit the duration of the block, and add the backend name and namespace to its errors."""
        try:
            with trio.fail_after(self._longest, shield=not abandon) as timeout_scope:
                yield timeout_scope
        except trio.TooSlowError as error:
            raise NoResponse(f"did not send a complete response within {self._longest:g} s", self._server) from error
        except httpx.InvalidURL as error:
            raise NoResponse(_plain(error), self._server) from error
        except ErrorResponse as response_error:
            response_error.whose = whose(self._server)
            response_error.namespace = self.adapter.namespace or ""
            raise

    async def look(self, path: str) -> dict[str, Any]:
        """Return the JSON of a public endpoint at the configured URL, whatever the status.

        Raises VaultNoResponseError.
        """
        try:
            return _read(*await self._exchange(self._unnamed.get(f"/v1/{path}")))
        except ErrorResponse as error:
            return dict(error.body)

    def _redirected(self, request: httpx.Request, location: str) -> httpx.Request:
        target = request.url.join(location)
        if request.url.scheme == "https" and target.scheme != "https":
            raise NoResponse("redirects to an address without TLS, where the token must not be sent", self._server)
        headers = [(name, value) for name, value in request.headers.raw if name.lower() != b"host"]
        return httpx.Request(
            request.method, target, headers=headers, content=request.content, extensions=request.extensions
        )

    async def _exchange(self, request: httpx.Request) -> tuple[httpx.Response, bytes]:
        try:
            response = await self._wire.handle_async_request(request)
            body = await body_of(response, _LARGEST)
        except httpx.TransportError as error:
            self._active_node.note(answered=False)
            server = request.url.netloc.decode("ascii")
            via = "" if server == self._server else f", to which {self._server} redirects,"
            raise NoResponse(_plain(error, "" if self._embedded else _ROOTS), server + via) from error
        if body is None:
            raise ErrorResponse(501, [f"the response is larger than {_LARGEST // 2**20} MiB; is this Vault?"], {})
        return response, body


def _read(answer: httpx.Response, content: bytes) -> dict[str, Any]:
    body = from_json(content) if content else {}
    status = answer.status_code
    if status in _OF_GATEWAYS and not (body and isinstance(body, dict)):
        raise ErrorResponse(
            status, ["a load balancer or proxy answered, but it can't reach a working Vault server"], {}
        )
    if not isinstance(body, dict):
        if 400 <= status < 500 and status not in _ALIKE:
            message = (
                f"the response with status {status} is not JSON; check that the URL points to Vault, and that no "
                "proxy blocks the request"
            )
            raise ErrorResponse(502, [message], {})  # not our credentials, nor our policy
        raise ErrorResponse(status if status >= 400 else 502, ["the response is not JSON; is this Vault?"], {})
    if status >= 400:
        reasons = [str(reason)[:200] for reason in body.get("errors") or ()]
        raise ErrorResponse(status, reasons, body, _seconds(answer.headers.get("Retry-After")))
    return body


def _seconds(text: str | None) -> float | None:
    return float(text) if text is not None and text.isascii() and text.isdigit() else None


def _plain(error: Exception, roots: str = "") -> str:
    """Return why there was no response, without revealing addresses."""
    if (untrusted := distrust(error)) is not None:
        reason = untrusted.verify_message.partition(",")[0]  # the rest has the name of the host
        return f"has a TLS certificate that is not trusted ({reason}){remedy_for(untrusted, roots)}"
    tls_error = next((cause for cause in causes(error) if isinstance(cause, ssl.SSLError)), None)
    if any(isinstance(cause, FileNotFoundError) for cause in causes(error)):  # the socket of embedded storage
        return "is not running; start the ACME Manager server, which starts it"
    match error:
        case _ if tls_error is not None:
            return f"can't be trusted: TLS failed ({tls_error})"
        case httpx.ConnectError() | httpx.ConnectTimeout() | httpx.ProxyError():
            return f"can't be reached ({str(error) or 'no response in time'})"
        case httpx.TimeoutException():
            return "accepted the connection but does not respond"
        case _:
            return f"closed the connection ({type(error).__name__})"


_log = structlog.get_logger(__name__)

_INDEX = "X-Vault-Index"
_INCONSISTENT = "X-Vault-Inconsistent"
_LATE = ("2.5.", "2.6.")
_ACTIVE_FOR = 1.0  # then another node may have become active
_OTHERWISE = 60.0  # if standbys are consistent, or the active node is unreachable


class SeenState:
    """Tracks the newest Vault state index seen, so that no standby responds from an older state.

    Standbys of OpenBao, and performance standbys of Vault Enterprise, serve reads from a copy that may lag. They also
    use that copy to reject check-and-set, and to find nothing to delete. So every request names the state that it
    needs: the newest index among the responses so far. After a write, that state includes all earlier writes of all
    clients.
    """

    def __init__(self) -> None:
        self.index = ""  # stays empty if the server has none: then its standbys pass everything on
        self._forwards = True
        self._doubted = False

    def headers(self, method: str) -> Mapping[str, str]:
        """Return the headers that make a standby pass a request on if it lacks what we have seen."""
        if not self.index or (self._doubted and not _reads(method)):
            return {}
        return {_INDEX: self.index} | ({_INCONSISTENT: "forward-active-node"} if self._forwards else {})

    def note(self, method: str, headers: Mapping[str, str]) -> None:
        """Take the index from a response's headers if it is newer."""
        seen = headers.get(_INDEX, "")
        if self._doubted and seen and not _reads(method):
            self.index = seen
            self._doubted = False
        self.index = newest(self.index, seen)

    def may_ask_again(self, refusal: ErrorResponse) -> bool:
        """Return whether the request was rejected because of the forwarding header, and if so stop sending it.

        Vault Enterprise rejects the header unless `allow_forwarding_via_header` is set. A lagging standby then responds
        with 412 until it has caught up.
        """
        was_rejected = self._forwards and any("forwarding via header" in reason for reason in refusal.errors)
        self._forwards = self._forwards and not was_rejected
        return was_rejected

    def doubt(self) -> None:
        """Accept the index of the next write even if it is older, because the tracked state may no longer exist.

        That happens when Vault's disks are restored from a backup.
        """
        self._doubted = True


def _reads(method: str) -> bool:
    return method.upper() in {"GET", "LIST"}


def newest(known: str, seen: str) -> str:
    """Return the newer of two indexes. The received index wins, unless both can be parsed and it is not newer."""
    if seen in {"", known}:
        return known
    old = _position(known)
    new = _position(seen)
    return known if (old and new and old[0] == new[0] and old[1] >= new[1]) else seen


def _position(index: str) -> tuple[str, tuple[int, ...]] | None:
    """Return the cluster ID and the position in an index, or None for an unknown format.

    Only the order of positions matters, so numbers are read as hexadecimal, whether they are or not.
    """
    try:
        text = base64.b64decode(index, validate=True).decode("ascii")
        if text.startswith("v1:"):  # Vault: v1:CLUSTER:LOCAL:REPLICATED:HMAC
            _, cluster, *numbers, _ = text.split(":")
        else:  # OpenBao: {"cluster": "…", "value": "46"}, from PostgreSQL "16/B374D848"
            fields = json.loads(text)
            cluster, numbers = str(fields["cluster"]), str(fields["value"]).split("/")
        return cluster, tuple(int(number, 16) for number in numbers)
    except (ValueError, KeyError, TypeError):
        return None


class ActiveNode:
    """Selects the server for requests: the one at `url`, or the active node if standbys serve stale reads.

    Standbys of OpenBao 2.5 and 2.6 do, and support no header to prevent it. `fetch_json` reads a path below /v1 from
    `url`.
    """

    def __init__(self, url: str, ask: Callable[[str], Awaitable[Mapping[str, Any]]]) -> None:
        self._url = url
        self._ask = ask
        self._address = url
        self._until = -math.inf
        self._reached: set[str] = set()

    async def address(self) -> str:
        """Return the URL to use. Raises NoResponse."""
        if trio.current_time() >= self._until:
            active = await self._find()
            self._address = active or self._url
            self._until = trio.current_time() + (_ACTIVE_FOR if active else _OTHERWISE)
        return self._address

    def note(self, *, answered: bool) -> None:
        """Fall back to `url` if the active node has never responded: its address may be unreachable from here."""
        if answered:
            self._reached.add(self._address)
        elif self._address not in {self._url, *self._reached}:
            _log.warning(
                "can't reach the active OpenBao node directly, so reads may return outdated data. Make that address "
                "reachable from this node, or upgrade to OpenBao 2.7 or later, which needs no direct connection",
                unreachable=self._address,
            )
            self._address, self._until = self._url, trio.current_time() + _OTHERWISE

    async def _find(self) -> str:
        """Return the active node's URL, or an empty string if standbys can be used."""
        health = await self._ask("sys/health?standbyok=true")
        if not str(health.get("version")).startswith(_LATE) or "performance_standby" in health:  # which only Vault has
            return ""
        address = str((await self._ask("sys/leader")).get("leader_address") or "")
        return "" if self._url.startswith("https:") and not address.startswith("https:") else address.rstrip("/")
