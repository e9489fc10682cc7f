"""Sends HTTP requests with httpx's transport, and adds the limits and error messages that httpx lacks."""

from __future__ import annotations

import functools
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import h11
import httpx
import trio

from acme_manager.common.net.errors import describe_connection_error, iter_error_chain
from acme_manager.common.net.h11_workaround import prevent_header_backtracking
from acme_manager.common.net.proxy_config import ProxySetting, select_proxy_for_url
from acme_manager.common.net.proxy_transport import HttpProxyTransport
from acme_manager.common.net.tls import ReloadingSslContext
from acme_manager.common.util.concurrency import acquire_without_yielding

prevent_header_backtracking()

_NOT_HTTP_MESSAGE = "the response is not HTTP/1.1"
_MAX_SOCKET_PATH_BYTES = 107  # unix(7)
_MAX_CONNECTION_AGE_SECONDS = 600.0  # a new connection resolves the server's name again
_CLOSE_TIMEOUT_SECONDS = 1.0
_SINGLE_CONNECTION = httpx.Limits(max_connections=1, keepalive_expiry=None)

Origin = tuple[str, str, int | None]


parse_url = functools.lru_cache(256)(httpx.URL)
"""Parses a URL, with a cache: parsing takes 20 µs, and each order uses many URLs. Raises httpx.InvalidURL."""


def build_http_request(
    method: str, url: httpx.URL, headers: Mapping[str, str], content: bytes, extensions: dict[str, Any]
) -> httpx.Request:
    """Return a request with the headers that httpx would add, in half the time that httpx needs."""
    fields = [
        (b"Host", url.netloc),
        *((name.encode("ascii"), value.encode("ascii")) for name, value in headers.items()),
    ]
    if content or method in {"POST", "PUT", "PATCH"}:
        fields.append((b"Content-Length", str(len(content)).encode("ascii")))
    request = httpx.Request(method, url, headers=fields, stream=httpx.ByteStream(content), extensions=extensions)
    request.read()
    return request


class ProxyAwareHttpTransport(httpx.AsyncBaseTransport):
    """Sends each request directly to its server, or through the proxy that the environment specifies for it.

    The direct route and each proxy have up to `max_connections` connections, which stay open for `idle_timeout` seconds
    after their last use. Raises httpx.TransportError, also if the proxy can't be used.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        environ: Mapping[str, str],
        *,
        max_connections: int,
        idle_timeout: float,
        max_age: float = _MAX_CONNECTION_AGE_SECONDS,
    ) -> None:
        self._tls = tls
        self._environ = environ
        self._direct_transport = DirectHttpTransport(
            tls, max_connections=max_connections, idle_timeout=idle_timeout, max_age=max_age
        )
        self._limits = httpx.Limits(
            max_connections=max_connections, max_keepalive_connections=max_connections, keepalive_expiry=idle_timeout
        )
        self._proxy_transports: dict[ProxySetting, HttpProxyTransport] = {}
        self._transport_by_origin: dict[Origin, httpx.AsyncBaseTransport] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. The connection is free again once the response's stream is closed."""
        transport = self._select_transport_for_url(request.url)
        try:
            return await transport.handle_async_request(request)
        except httpx.LocalProtocolError as error:
            explained_error = explain_transport_error(error)
        raise explained_error  # outside the handler, so that the original error is not chained: it may quote a token

    async def aclose(self) -> None:
        """Close the idle connections."""
        for transport in (self._direct_transport, *self._proxy_transports.values()):
            await transport.aclose()

    def _select_transport_for_url(self, url: httpx.URL) -> httpx.AsyncBaseTransport:
        origin = _get_url_origin(url)
        if origin not in self._transport_by_origin:
            proxy = select_proxy_for_url(str(url), self._environ)
            if proxy is not None and proxy not in self._proxy_transports:
                self._proxy_transports[proxy] = HttpProxyTransport(proxy, self._tls, self._limits)
            self._transport_by_origin[origin] = (
                self._direct_transport if proxy is None else self._proxy_transports[proxy]
            )
        return self._transport_by_origin[origin]


class DirectHttpTransport(httpx.AsyncBaseTransport):
    """Sends up to `max_connections` requests at once. Connections stay open for `idle_timeout` seconds after use.

    With `socket_path`, all connections go to that Unix domain socket, regardless of the URL. A connection that is older
    than `max_age` seconds is not reused. Each TCP connection starts with `preamble`, such as a PROXY protocol header.

    Each connection has its own httpx transport. A shared transport has no limit on age, loses a connection for good if
    a request is cancelled at the wrong moment, and needs three times the CPU time with 32 connections.

    Raises httpx.TransportError. Only the caller's deadline limits the wait for a free connection.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        *,
        max_connections: int,
        idle_timeout: float,
        socket_path: Path | None = None,
        max_age: float = _MAX_CONNECTION_AGE_SECONDS,
        preamble: bytes = b"",
    ) -> None:
        self._create_connection = functools.partial(_Connection, tls=tls, socket_path=socket_path, preamble=preamble)
        self._max_connections = max_connections
        self._idle_timeout = idle_timeout
        self._max_age = max_age
        self._slots = trio.Semaphore(max_connections)
        self._idle_connections: list[_Connection] = []  # most recently used last

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. The connection is free again once the response's stream is closed."""
        await acquire_without_yielding(self._slots)
        origin = _get_url_origin(request.url)
        connection = self._take_idle_connection(origin) or self._create_connection(origin)
        try:
            response = await connection.send_request(request)
        except BaseException as error:  # noqa: ASYNC103 only errors of httpx are replaced
            self._slots.release()
            await connection.aclose()
            if not isinstance(error, httpx.NetworkError | httpx.ProtocolError):
                raise
            explained_error = explain_transport_error(error)
        else:
            assert isinstance(response.stream, httpx.AsyncByteStream)
            response.stream = _ResponseBody(response.stream, functools.partial(self._release, connection))
            return response
        raise explained_error  # outside the handler, so that the original error is not chained: it may quote a token

    async def aclose(self) -> None:
        """Close the idle connections."""
        while self._idle_connections:
            await self._idle_connections.pop().aclose()

    def _take_idle_connection(self, origin: Origin) -> _Connection | None:
        now = trio.current_time()
        for connection in reversed(self._idle_connections):
            if connection.origin == origin and now < connection.idle_deadline:
                self._idle_connections.remove(connection)
                return connection
        return None

    async def _release(self, connection: _Connection) -> None:
        """Close a connection's response, and keep the connection for the next request if possible."""
        try:
            is_reusable = await connection.close_response()
        finally:
            self._slots.release()
        now = trio.current_time()
        connection.idle_deadline = min(now + self._idle_timeout, connection.created_at + self._max_age)
        if is_reusable and now < connection.idle_deadline:
            self._idle_connections.append(connection)
        else:
            await connection.aclose()
        while self._idle_connections and (
            len(self._idle_connections) > self._max_connections or self._idle_connections[0].idle_deadline <= now
        ):
            await self._idle_connections.pop(0).aclose()


class _Connection:
    """An httpx transport that serves one request at a time. It connects again if the server has closed the socket."""

    def __init__(self, origin: Origin, *, tls: ssl.SSLContext, socket_path: Path | None, preamble: bytes) -> None:
        self.origin = origin
        self.created_at = trio.current_time()
        self.idle_deadline = self.created_at
        self._tls = tls
        self._socket_path = socket_path
        self._preamble = preamble
        self._socket_folder: int | None = None
        self._socket: trio.socket.SocketType | None = None
        self._transport: httpx.AsyncHTTPTransport | None = None
        self._body: Any = None
        self._has_ambiguous_length = False

    async def send_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and return its response as soon as the headers have arrived."""
        if self._transport is None:
            self._transport = httpx.AsyncHTTPTransport(
                verify=self._tls, trust_env=False, limits=_SINGLE_CONNECTION, uds=self._open_socket_address()
            )
        _strip_header_values(request)
        request.extensions = {**request.extensions, "trace": self._handle_trace_event}
        response = await self._transport.handle_async_request(request)
        if response.http_version not in {"HTTP/1.0", "HTTP/1.1"}:
            raise httpx.RemoteProtocolError(_NOT_HTTP_MESSAGE)
        self._body = response.stream
        # With both length headers, the server and a proxy may disagree about where the next response begins.
        self._has_ambiguous_length = "Transfer-Encoding" in response.headers and "Content-Length" in response.headers
        return response

    async def close_response(self) -> bool:
        """Close the response. Return False if httpx could take a part of that response for the next response."""
        body = self._body
        self._body = None
        surplus_data, _closed = body._httpcore_stream._stream._connection._h11_state.trailing_data  # noqa: SLF001
        await body.aclose()
        return not surplus_data and not self._has_ambiguous_length

    async def aclose(self) -> None:
        """Close the connection, also in a cancelled task."""
        if self._transport is not None:
            await self._transport.aclose()
        if self._socket is not None:
            self._socket.close()  # httpx leaves the socket open if the TLS handshake is cancelled
        if self._socket_folder is not None:
            os.close(self._socket_folder)

    def _open_socket_address(self) -> str | None:
        """Return the address of the Unix domain socket. A long path is shortened with its folder's descriptor."""
        if self._socket_path is None:
            return None
        if len(os.fsencode(self._socket_path)) <= _MAX_SOCKET_PATH_BYTES:
            return str(self._socket_path)
        try:
            self._socket_folder = os.open(self._socket_path.parent, os.O_RDONLY | os.O_DIRECTORY)
        except OSError as error:
            raise httpx.ConnectError(str(error)) from error
        return f"/proc/self/fd/{self._socket_folder}/{self._socket_path.name}"

    async def _handle_trace_event(self, event: str, info: dict[str, Any]) -> None:
        """Prepare a new connection. The trusted roots are loaded in a thread, or the TLS handshake would block."""
        if event == "connection.connect_tcp.complete":
            self._socket = info["return_value"].get_extra_info("socket")
            await info["return_value"].write(self._preamble)
        elif event == "connection.start_tls.started" and isinstance(self._tls, ReloadingSslContext):
            await self._tls.load_roots()


class _ResponseBody(httpx.AsyncByteStream):
    """The body stream of a response, with explained errors. `close` is called once."""

    def __init__(self, stream: httpx.AsyncByteStream, close: Callable[[], Awaitable[None]]) -> None:
        self._chunks = aiter(stream)
        self._close = close
        self._is_open = True

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        try:
            return await anext(self._chunks)
        except (httpx.NetworkError, httpx.ProtocolError) as error:
            explained_error = explain_transport_error(error, in_body=True)
        raise explained_error  # outside the handler, so that the original error is not chained: it quotes the response

    async def aclose(self) -> None:
        if self._is_open:
            self._is_open = False
            await self._close()


async def read_response_body(response: httpx.Response, max_bytes: int) -> bytes | None:
    """Read a response and free its connection. Return the body, or None if the body exceeds `max_bytes`."""
    stream = response.stream
    chunks = list[bytes]()
    size = 0
    assert isinstance(stream, httpx.AsyncByteStream)
    try:
        # Closing the stream ends the loop. A `break` would leave httpx's generators to the garbage collector.
        async for chunk in stream:
            size += len(chunk)
            if size <= max_bytes:
                chunks.append(chunk)
            else:
                await stream.aclose()
    except httpx.TransportError:
        if size <= max_bytes:
            raise
    finally:
        with trio.move_on_after(_CLOSE_TIMEOUT_SECONDS, shield=True):
            await stream.aclose()
    return b"".join(chunks) if size <= max_bytes else None


def _get_url_origin(url: httpx.URL) -> Origin:
    return url.scheme, url.host, url.port


def _strip_header_values(request: httpx.Request) -> None:
    """Remove whitespace around header values, as in a pasted token. Servers ignore it, but h11 rejects it."""
    headers = request.headers.raw
    stripped_headers = [(name, value.strip(b" \t")) for name, value in headers]
    if stripped_headers != headers:
        request.headers = httpx.Headers(stripped_headers)


def explain_transport_error(error: httpx.TransportError, *, in_body: bool = False) -> httpx.TransportError:
    """Return an error of the same type that states the cause, and quotes neither the request nor the response."""
    if isinstance(error, httpx.LocalProtocolError):
        is_about_header = "Illegal header" in str(error)
        return httpx.LocalProtocolError("a header has characters that can't be sent" if is_about_header else str(error))
    if isinstance(error, httpx.RemoteProtocolError):
        return httpx.RemoteProtocolError(_describe_protocol_error(error, in_body=in_body))
    causes = (cause for cause in iter_error_chain(error) if isinstance(cause, OSError | trio.BrokenResourceError))
    cause = next(causes, None)
    explained_error = type(error)(describe_connection_error(cause or error))
    explained_error.__cause__ = cause
    return explained_error


def _describe_protocol_error(error: httpx.RemoteProtocolError, *, in_body: bool) -> str:
    """Return the message for a response that is incomplete or can't be parsed."""
    reason = str(error)
    if reason.startswith(("Server disconnected", "peer closed", "peer unexpectedly closed")):
        return f"the connection was closed {'before the end of the response' if in_body else 'without an answer'}"
    if any(
        cause.error_status_hint == httpx.codes.REQUEST_HEADER_FIELDS_TOO_LARGE
        for cause in iter_error_chain(error)
        if isinstance(cause, h11.RemoteProtocolError)
    ):
        return "the remote server sent HTTP response headers that are too long; check the URL and any proxy in between"
    if in_body and "chunk footer" in reason:
        return (
            "the remote server sent a malformed HTTP response (a chunk is longer than its declared size); "
            "try again, and check any proxy in between"
        )
    if in_body:
        return "the response has an invalid chunk"
    if "Content-Length" in reason or "Transfer-Encoding" in reason:
        return "the response has invalid Content-Length or Transfer-Encoding headers"
    return _NOT_HTTP_MESSAGE
