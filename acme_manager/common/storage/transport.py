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

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.net.errors import (
    choose_untrusted_certificate_advice,
    find_certificate_verification_error,
    iter_error_chain,
)
from acme_manager.common.net.tls import ReloadingSslContext, create_client_tls_context
from acme_manager.common.net.transport import (
    DirectHttpTransport,
    ProxyAwareHttpTransport,
    build_http_request,
    parse_url,
    read_response_body,
)
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError, get_backend_display_name
from acme_manager.common.util.concurrency import FastAcquire
from acme_manager.domain.text.encoding import parse_json_or_none

RequestBuilder = Callable[[], httpx.Request]
"""A call of one of hvac's methods. Repeated for each attempt, because the token may have changed."""

_REDIRECT_STATUSES = frozenset({301, 302, 307, 308})
_GATEWAY_STATUSES = frozenset({502, 503, 504})
_UNAMBIGUOUS_STATUSES = frozenset({404, 413, 429})  # same meaning from a proxy; others are Vault's only with a reason
_NO_ACTIVE_NODE_TEXT = b"active cluster node not found"  # a standby sends this with status 500
_MAX_REDIRECTS = 3  # the active node may change meanwhile
_IDLE_TIMEOUT_SECONDS = 30.0  # older idle connections are not reused
_REQUEST_PHASES = 4  # each limited by the timeout: connecting, sending, response head, response body
_UNKNOWN_CA_ADVICE = (
    "; for a private CA or a TLS proxy, add its root certificate to storage.vault.ca_file (restart if you set that "
    "for the first time)"
)
_EXTRA_SECONDS_EXTENSION = "acme_manager.extra_seconds"
_MAX_RESPONSE_BYTES = 128 * 1024 * 1024  # four times the largest request that Vault accepts by default


def with_read_timeout(request: httpx.Request, seconds: float) -> httpx.Request:
    """Give Vault longer than usual to begin its response to a request."""
    timeouts = {**request.extensions["timeout"], "read": seconds}
    request.extensions = {**request.extensions, "timeout": timeouts, _EXTRA_SECONDS_EXTENSION: seconds}
    return request


class RequestBuildingAdapter(Adapter):  # type: ignore[type-arg]  # generic only in its stubs
    """Returns hvac's requests instead of sending them.

    `token` authenticates requests. Replacing it is a single assignment, which applies from the next request on.
    """

    def __init__(
        self, url: str, namespace: str, io_timeout: float, consistency: ConsistencyIndexTracker | None = None
    ) -> None:
        super().__init__(base_uri=url.rstrip("/"), namespace=namespace)
        self._consistency = consistency or ConsistencyIndexTracker()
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
        all_headers = {**(headers or {}), **self._build_vault_headers(method)}
        body = b""
        if kwargs.get("json") is not None:
            body = json.dumps(kwargs["json"], separators=(",", ":")).encode()
            all_headers["Content-Type"] = "application/json"
        return build_http_request(method, parse_url(target), all_headers, body, self._extensions)

    def _build_vault_headers(self, method: str) -> dict[str, str]:
        headers = {"X-Vault-Request": "true", **self._consistency.headers(method)}
        if self.token:
            headers["X-Vault-Token"] = self.token
        if self.namespace:
            headers["X-Vault-Namespace"] = self.namespace
        return headers


class VaultTransport:
    """Sends the requests of an hvac adapter over pooled connections, using the proxies in the environment.

    All requests share `max_connections`, unless reads get `read_connections` of their own.
    """

    def __init__(
        self, config: VaultConfig, *, io_timeout: float, max_connections: int, read_connections: int = 0
    ) -> None:
        self.consistency = ConsistencyIndexTracker()
        # The latest response's Date, and trio.current_time() then.
        self.last_date_header: tuple[str, float] = (
            "",
            -math.inf,
        )
        self._new_adapter = partial(RequestBuildingAdapter, config.url, config.namespace, io_timeout, self.consistency)
        self.adapter = self._new_adapter()
        self._is_embedded = config.socket is not None or config.member_tls is not None
        self.get_server_certificate: Callable[[], bytes] = bytes  # returns Vault's certificate (PEM)
        pool_size = max_connections + read_connections
        self._pool: ProxyAwareHttpTransport | DirectHttpTransport
        if self._is_embedded:
            tls = config.member_tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # not used for a socket
            self._pool = DirectHttpTransport(
                tls, max_connections=pool_size, idle_timeout=_IDLE_TIMEOUT_SECONDS, socket_path=config.socket
            )
        else:
            tls = ReloadingSslContext(
                partial(create_client_tls_context, config.ca_file), *filter(None, [config.ca_file])
            )
            self._pool = ProxyAwareHttpTransport(
                tls, os.environ, max_connections=pool_size, idle_timeout=_IDLE_TIMEOUT_SECONDS
            )
            self.get_server_certificate = tls.get_latest_peer_certificate
        self.close = self._pool.aclose  # idle connections
        self._request_limiter = trio.CapacityLimiter(max_connections)
        self._read_limiter = trio.CapacityLimiter(read_connections) if read_connections else self._request_limiter
        self._request_timeout = _REQUEST_PHASES * io_timeout
        self._anonymous_adapter = RequestBuildingAdapter(config.url, "", io_timeout)
        self._active_node = ActiveNodeResolver(self._anonymous_adapter.base_uri, self.get_unauthenticated)
        self._server = httpx.URL(config.url).netloc.decode("ascii")

    def create_adapter_for_token(self, token: str) -> RequestBuildingAdapter:
        """Create a second adapter, for requests with a token other than the current one."""
        adapter = self._new_adapter()
        adapter.token = token
        adapter.base_uri = self.adapter.base_uri
        return adapter

    async def send_request(
        self, build_request: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False
    ) -> dict[str, Any]:
        """Send a request and return the response's JSON; a response without a body is an empty dict.

        With `abandon_on_cancel`, a cancelled caller returns immediately: use it for reads. Otherwise the caller waits
        for the response, at most for the transport's timeout, and so knows the outcome. Raises VaultNoResponseError and
        VaultResponseError.

        Redirects are followed, because a standby uses them to refer to the active node. Embedded storage has no active
        node if it reports so, or if it redirects, which would lead to the last active node.
        """
        async with FastAcquire(self._read_limiter if is_read else self._request_limiter):
            with self._apply_timeout_and_label_errors(abandon_on_cancel=abandon_on_cancel) as timeout_scope:
                if self.consistency.index or self._is_embedded:
                    self.adapter.base_uri = self._anonymous_adapter.base_uri
                else:
                    self.adapter.base_uri = await self._active_node.resolve_url()
                request = build_request()
                redirects = 0
                timeout_scope.deadline += request.extensions.get(_EXTRA_SECONDS_EXTENSION, 0.0)
                while redirects <= _MAX_REDIRECTS:
                    response, body = await self._send_and_read_body(request)
                    leaderless = (
                        response.status_code == httpx.codes.INTERNAL_SERVER_ERROR and _NO_ACTIVE_NODE_TEXT in body
                    )
                    if self._is_embedded and (leaderless or response.status_code in _REDIRECT_STATUSES):
                        raise VaultNoResponseError("has no active node", self._server)
                    if response.status_code in _REDIRECT_STATUSES:
                        request = self._build_redirect_request(request, response.headers.get("Location", ""))
                        redirects += 1
                        continue
                    self.consistency.note(request.method, response.headers)
                    self.last_date_header = response.headers.get("Date", ""), trio.current_time()
                    self._active_node.record_reachability(responded=True)
                    try:
                        return _parse_vault_response(response, body)
                    except VaultResponseError as error:
                        if not self.consistency.disable_forwarding_if_rejected(error):
                            raise
                    request = build_request()
                    redirects = 0
                raise VaultNoResponseError("redirects too many times; it may have no active node", self._server)

    @contextmanager
    def _apply_timeout_and_label_errors(self, *, abandon_on_cancel: bool) -> Iterator[trio.CancelScope]:
        """Limit the duration of the block, and add the backend name and namespace to its errors."""
        try:
            with trio.fail_after(self._request_timeout, shield=not abandon_on_cancel) as timeout_scope:
                yield timeout_scope
        except trio.TooSlowError as error:
            raise VaultNoResponseError(
                f"did not send a complete response within {self._request_timeout:g} s", self._server
            ) from error
        except httpx.InvalidURL as error:
            raise VaultNoResponseError(_describe_connection_error(error), self._server) from error
        except VaultResponseError as response_error:
            response_error.backend_name = get_backend_display_name(self._server)
            response_error.namespace = self.adapter.namespace or ""
            raise

    async def get_unauthenticated(self, path: str) -> dict[str, Any]:
        """Return the JSON of a public endpoint at the configured URL, whatever the status.

        Raises VaultNoResponseError.
        """
        try:
            return _parse_vault_response(*await self._send_and_read_body(self._anonymous_adapter.get(f"/v1/{path}")))
        except VaultResponseError as error:
            return dict(error.body)

    def _build_redirect_request(self, request: httpx.Request, location: str) -> httpx.Request:
        target = request.url.join(location)
        if request.url.scheme == "https" and target.scheme != "https":
            raise VaultNoResponseError(
                "redirects to an address without TLS, where the token must not be sent", self._server
            )
        headers = [(name, value) for name, value in request.headers.raw if name.lower() != b"host"]
        return httpx.Request(
            request.method, target, headers=headers, content=request.content, extensions=request.extensions
        )

    async def _send_and_read_body(self, request: httpx.Request) -> tuple[httpx.Response, bytes]:
        try:
            response = await self._pool.handle_async_request(request)
            body = await read_response_body(response, _MAX_RESPONSE_BYTES)
        except httpx.TransportError as error:
            self._active_node.record_reachability(responded=False)
            server = request.url.netloc.decode("ascii")
            via = "" if server == self._server else f", to which {self._server} redirects,"
            raise VaultNoResponseError(
                _describe_connection_error(error, "" if self._is_embedded else _UNKNOWN_CA_ADVICE), server + via
            ) from error
        if body is None:
            raise VaultResponseError(
                501, [f"the response is larger than {_MAX_RESPONSE_BYTES // 2**20} MiB; is this Vault?"], {}
            )
        return response, body


def _parse_vault_response(response: httpx.Response, content: bytes) -> dict[str, Any]:
    body = parse_json_or_none(content) if content else {}
    status = response.status_code
    if status in _GATEWAY_STATUSES and not (body and isinstance(body, dict)):
        raise VaultResponseError(
            status, ["a load balancer or proxy answered, but it can't reach a working Vault server"], {}
        )
    if not isinstance(body, dict):
        if 400 <= status < 500 and status not in _UNAMBIGUOUS_STATUSES:
            message = (
                f"the response with status {status} is not JSON; check that the URL points to Vault, and that no "
                "proxy blocks the request"
            )
            raise VaultResponseError(502, [message], {})  # not our credentials, nor our policy
        raise VaultResponseError(status if status >= 400 else 502, ["the response is not JSON; is this Vault?"], {})
    if status >= 400:
        reasons = [str(reason)[:200] for reason in body.get("errors") or ()]
        raise VaultResponseError(status, reasons, body, _parse_retry_after(response.headers.get("Retry-After")))
    return body


def _parse_retry_after(header: str | None) -> float | None:
    return float(header) if header is not None and header.isascii() and header.isdigit() else None


def _describe_connection_error(error: Exception, unknown_ca_advice: str = "") -> str:
    """Return why there was no response, without revealing addresses."""
    if (untrusted := find_certificate_verification_error(error)) is not None:
        reason = untrusted.verify_message.partition(",")[0]  # the rest has the name of the host
        return (
            "has a TLS certificate that is not trusted "
            f"({reason}){choose_untrusted_certificate_advice(untrusted, unknown_ca_advice)}"
        )
    tls_error = next((cause for cause in iter_error_chain(error) if isinstance(cause, ssl.SSLError)), None)
    if any(isinstance(cause, FileNotFoundError) for cause in iter_error_chain(error)):  # the socket of embedded storage
        return "is not running; a running ACME Manager server starts it automatically, and logs why if that fails"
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

_INDEX_HEADER = "X-Vault-Index"
_INCONSISTENT_HEADER = "X-Vault-Inconsistent"
_STALE_STANDBY_VERSIONS = ("2.5.", "2.6.")
_ACTIVE_NODE_CACHE_SECONDS = 1.0  # then another node may have become active
_FALLBACK_CACHE_SECONDS = 60.0  # if standbys are consistent, or the active node is unreachable


class ConsistencyIndexTracker:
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
        if not self.index or (self._doubted and not _is_read_method(method)):
            return {}
        return {_INDEX_HEADER: self.index} | ({_INCONSISTENT_HEADER: "forward-active-node"} if self._forwards else {})

    def note(self, method: str, headers: Mapping[str, str]) -> None:
        """Take the index from a response's headers if it is newer."""
        seen = headers.get(_INDEX_HEADER, "")
        if self._doubted and seen and not _is_read_method(method):
            self.index = seen
            self._doubted = False
        self.index = select_newer_index(self.index, seen)

    def disable_forwarding_if_rejected(self, error: VaultResponseError) -> bool:
        """Return whether the request was rejected because of the forwarding header, and if so stop sending it.

        Vault Enterprise rejects the header unless `allow_forwarding_via_header` is set. A lagging standby then responds
        with 412 until it has caught up.
        """
        was_rejected = self._forwards and any("forwarding via header" in reason for reason in error.errors)
        self._forwards = self._forwards and not was_rejected
        return was_rejected

    def mark_index_unreliable(self) -> None:
        """Accept the index of the next write even if it is older, because the tracked state may no longer exist.

        That happens when Vault's disks are restored from a backup.
        """
        self._doubted = True


def _is_read_method(method: str) -> bool:
    return method.upper() in {"GET", "LIST"}


def select_newer_index(current_index: str, received_index: str) -> str:
    """Return the newer of two indexes. The received index wins, unless both can be parsed and it is not newer."""
    if received_index in {"", current_index}:
        return current_index
    old = _parse_state_index(current_index)
    new = _parse_state_index(received_index)
    return current_index if (old and new and old[0] == new[0] and old[1] >= new[1]) else received_index


def _parse_state_index(index: str) -> tuple[str, tuple[int, ...]] | None:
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


class ActiveNodeResolver:
    """Selects the server for requests: the one at `url`, or the active node if standbys serve stale reads.

    Standbys of OpenBao 2.5 and 2.6 do, and support no header to prevent it. `fetch_json` reads a path below /v1 from
    `url`.
    """

    def __init__(self, url: str, fetch_json: Callable[[str], Awaitable[Mapping[str, Any]]]) -> None:
        self._url = url
        self._fetch_json = fetch_json
        self._address = url
        self._cached_until = -math.inf
        self._reachable_addresses: set[str] = set()

    async def resolve_url(self) -> str:
        """Return the URL to use. Raises NoResponse."""
        if trio.current_time() >= self._cached_until:
            active = await self._find_active_node_url()
            self._address = active or self._url
            self._cached_until = trio.current_time() + (
                _ACTIVE_NODE_CACHE_SECONDS if active else _FALLBACK_CACHE_SECONDS
            )
        return self._address

    def record_reachability(self, *, responded: bool) -> None:
        """Fall back to `url` if the active node has never responded: its address may be unreachable from here."""
        if responded:
            self._reachable_addresses.add(self._address)
        elif self._address not in {self._url, *self._reachable_addresses}:
            _log.warning(
                "can't reach the active OpenBao node directly, so reads may return outdated data. Make that address "
                "reachable from this node, or upgrade to OpenBao 2.7 or later, which needs no direct connection",
                unreachable=self._address,
            )
            self._address, self._cached_until = self._url, trio.current_time() + _FALLBACK_CACHE_SECONDS

    async def _find_active_node_url(self) -> str:
        """Return the active node's URL, or an empty string if standbys can be used."""
        health = await self._fetch_json("sys/health?standbyok=true")
        # Only Vault reports `performance_standby`.
        if not str(health.get("version")).startswith(_STALE_STANDBY_VERSIONS) or "performance_standby" in health:
            return ""
        address = str((await self._fetch_json("sys/leader")).get("leader_address") or "")
        return "" if self._url.startswith("https:") and not address.startswith("https:") else address.rstrip("/")
