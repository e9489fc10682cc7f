"""A pool of keep-alive HTTP connections to other servers.

The connections speak HTTP/1.1, with h11, over Trio's TLS streams. httpx's own transport is used only with a proxy,
because it takes much more CPU time: it sends the head and the body of a request as separate TLS records, each with its
own system call, and scans its whole pool before and after each request. With that transport, the server took about
1.25 times as much CPU time per certificate (httpx 0.28, Pebble and OpenBao, eight orders at once).
"""

from __future__ import annotations

import functools
import math
import os
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any

import h11
import httpx
import trio

from acme_manager.common.net.errors import describe_connection_error
from acme_manager.common.net.h11_workaround import prevent_header_backtracking
from acme_manager.common.net.proxy_config import ProxySetting, select_proxy_for_url
from acme_manager.common.net.proxy_transport import HttpProxyTransport
from acme_manager.common.net.tls import ReloadingSslContext
from acme_manager.common.util.concurrency import acquire_without_yielding

prevent_header_backtracking()

_NO_TIMEOUTS: Mapping[str, float] = {}
_MAX_RESPONSE_HEAD_BYTES = 100 * 1024
_RECEIVE_CHUNK_BYTES = 64 * 1024
_TRUNCATED_MESSAGE = "the connection was closed before the end of the response"
_NOT_HTTP_MESSAGE = "the response is not HTTP/1.1"
_MAX_SOCKET_PATH_BYTES = 107
_MAX_CONNECTION_AGE_SECONDS = 600.0  # a new connection resolves the server's name again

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
        self._direct_pool = HttpConnectionPool(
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
            message = str(error)
        # Raised outside the handler, so that the original error is not chained: its text may contain a token.
        raise httpx.LocalProtocolError(
            "a header has characters that can't be sent" if "header value" in message else message
        )

    async def aclose(self) -> None:
        """Close the idle connections."""
        for transport in (self._direct_pool, *self._proxy_transports.values()):
            await transport.aclose()

    def _select_transport_for_url(self, url: httpx.URL) -> httpx.AsyncBaseTransport:
        origin = _get_url_origin(url)
        if origin not in self._transport_by_origin:
            proxy = select_proxy_for_url(str(url), self._environ)
            if proxy is not None and proxy not in self._proxy_transports:
                self._proxy_transports[proxy] = HttpProxyTransport(proxy, self._tls, self._limits)
            self._transport_by_origin[origin] = self._direct_pool if proxy is None else self._proxy_transports[proxy]
        return self._transport_by_origin[origin]


class HttpConnectionPool(httpx.AsyncBaseTransport):
    """A transport with up to `max_connections` connections, which stay open for `idle_timeout` seconds after use.

    With `socket_path`, all connections go to that Unix domain socket, regardless of the URL. A connection that is older
    than `max_age` seconds is not reused.

    Raises httpx.TransportError. Of a request's timeouts, `connect` includes the TLS handshake, and `read` and `write`
    apply to each period of inactivity. Only the caller's deadline limits the wait for a free connection.
    """

    def __init__(
        self,
        tls: ssl.SSLContext,
        *,
        max_connections: int,
        idle_timeout: float,
        socket_path: Path | None = None,
        max_age: float = _MAX_CONNECTION_AGE_SECONDS,
    ) -> None:
        tls.set_alpn_protocols(["http/1.1"])
        self._tls = tls
        self._max_connections = max_connections
        self._idle_timeout = idle_timeout
        self._socket_path = socket_path
        self._max_age = max_age
        self._slots = trio.Semaphore(max_connections)
        self._idle_connections: list[_HttpConnection] = []  # most recently used last

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. The connection is free again once the response's stream is closed."""
        await acquire_without_yielding(self._slots)
        connection = None
        try:
            connection = self._take_idle_connection(_get_url_origin(request.url)) or await self._connect(request)
            await connection.send_request(request)
            head = await connection.read_response_head()
        except BaseException:
            self._slots.release()
            if connection is not None:
                connection.close()
            raise
        return httpx.Response(
            head.status_code, headers=head.headers.raw_items(), stream=_PooledResponseBody(self, connection)
        )

    def release_connection(self, connection: _HttpConnection) -> None:
        """Return a connection to the pool if its response has been read completely. Close it otherwise."""
        self._slots.release()
        idle_deadline = min(trio.current_time() + self._idle_timeout, connection.opened_at + self._max_age)
        if not connection.reset_for_reuse(idle_deadline):
            connection.close()
            return
        self._idle_connections.append(connection)
        while self._idle_connections and (
            len(self._idle_connections) > self._max_connections or self._idle_connections[0].has_expired()
        ):
            self._idle_connections.pop(0).close()

    async def aclose(self) -> None:
        """Close the idle connections."""
        while self._idle_connections:
            self._idle_connections.pop().close()

    def _take_idle_connection(self, origin: Origin) -> _HttpConnection | None:
        for connection in reversed(self._idle_connections.copy()):
            if connection.origin == origin:
                self._idle_connections.remove(connection)
                if connection.is_reusable():
                    return connection
                connection.close()
        return None

    async def _connect(self, request: httpx.Request) -> _HttpConnection:
        host = request.url.raw_host.decode("ascii")
        port = request.url.port or (443 if request.url.scheme == "https" else 80)
        timeout = _get_request_timeouts(request).get("connect", math.inf)
        with _RequestPhaseTimeout(timeout, httpx.ConnectError, httpx.ConnectTimeout):
            if request.url.scheme == "https" and isinstance(self._tls, ReloadingSslContext):
                await self._tls.load_roots()
            if self._socket_path:
                socket = await _open_unix_socket(self._socket_path)
            else:
                socket = await trio.open_tcp_stream(host, port)
            if request.url.scheme != "https":
                return _HttpConnection(_get_url_origin(request.url), socket, socket)
            server_hostname = request.extensions.get("sni_hostname", host)
            stream = trio.SSLStream(socket, self._tls, server_hostname=server_hostname, https_compatible=True)
            try:
                await stream.do_handshake()
            except BaseException:
                socket.socket.close()
                raise
            return _HttpConnection(_get_url_origin(request.url), stream, socket)


class _HttpConnection:
    """An HTTP/1.1 connection that serves one request at a time. `socket` is the socket that underlies `stream`."""

    def __init__(self, origin: Origin, stream: trio.abc.Stream, socket: trio.SocketStream) -> None:
        self.origin = origin
        self._stream = stream
        self._socket = socket
        self._http = _create_h11_connection()
        self._keep_alive = False
        self._idle_deadline = 0.0
        self._timeouts = _NO_TIMEOUTS
        self.opened_at = trio.current_time()

    async def send_request(self, request: httpx.Request) -> None:
        """Send a whole request in one write, and wait for the first bytes of the response."""
        self._timeouts = _get_request_timeouts(request)
        self._keep_alive = False
        message = _serialize_request(self._http, request)
        with _RequestPhaseTimeout(self._timeouts.get("write", math.inf), httpx.WriteError, httpx.WriteTimeout) as phase:
            send_error: trio.BrokenResourceError | None = None
            try:
                await self._stream.send_all(message)
            except trio.BrokenResourceError as error:
                send_error = error
            if send_error is not None:
                with suppress(trio.BrokenResourceError):
                    early_response = await self._stream.receive_some(_RECEIVE_CHUNK_BYTES)
                    if early_response:
                        self._http.receive_data(bytes(early_response))
                        return  # the server has rejected a long request without reading all of it
                raise send_error
            phase.start_next_phase(self._timeouts.get("read", math.inf), httpx.ReadError, httpx.ReadTimeout)
            self._http.receive_data(bytes(await self._stream.receive_some(_RECEIVE_CHUNK_BYTES)))

    async def read_response_head(self) -> h11.Response:
        """Return the status and the headers, once they are complete. Skips informational (1xx) responses."""
        event = await self._read_next_event(self._http)
        while not isinstance(event, h11.Response):
            event = await self._read_next_event(self._http)
        if event.http_version not in {b"1.0", b"1.1"}:
            raise httpx.RemoteProtocolError(_NOT_HTTP_MESSAGE)
        # With both length headers, the server and a proxy may disagree about where the next response begins.
        names = {name for name, _ in event.headers}
        self._keep_alive = not {b"content-length", b"transfer-encoding"} <= names
        return event

    async def iter_response_body(self) -> AsyncIterator[bytes]:
        """Yield the body of the response."""
        http = self._http  # `reset_for_reuse` replaces the attribute if the response is closed meanwhile
        while http.their_state is h11.SEND_BODY:
            event = await self._read_next_event(http)
            if isinstance(event, h11.Data):
                yield bytes(event.data)

    async def _read_next_event(self, http: h11.Connection) -> object:
        """Return the next h11 event of the response, and receive more data if necessary."""
        in_body = http.their_state is h11.SEND_BODY
        while True:
            try:
                event = http.next_event()
            except h11.RemoteProtocolError as error:
                _, closed = http.trailing_data
                message = _describe_protocol_error(error, in_body=in_body, closed=closed)
                raise httpx.RemoteProtocolError(message) from None  # h11 quotes the response, which may hold secrets
            if event is not h11.NEED_DATA:
                return event
            with _RequestPhaseTimeout(self._timeouts.get("read", math.inf), httpx.ReadError, httpx.ReadTimeout):
                http.receive_data(bytes(await self._stream.receive_some(_RECEIVE_CHUNK_BYTES)))

    def reset_for_reuse(self, idle_deadline: float) -> bool:
        """Prepare for the next request.

        Return False if the last exchange is incomplete or the server wants to close.
        """
        self._idle_deadline = idle_deadline
        http = self._http
        self._http = _create_h11_connection()
        if http.their_state is h11.SEND_BODY:  # callers need not read an empty body
            with suppress(h11.RemoteProtocolError):
                http.next_event()
        unread, closed = http.trailing_data
        complete = http.our_state is h11.DONE and http.their_state is h11.DONE
        return self._keep_alive and complete and not unread and not closed

    def has_expired(self) -> bool:
        """Return whether the connection has been idle, or open, for too long."""
        return trio.current_time() >= self._idle_deadline

    def is_reusable(self) -> bool:
        """Return whether an idle connection can be reused: not expired, and not readable, which would mean a close."""
        return not self.has_expired() and not self._socket.socket.is_readable()

    def close(self) -> None:
        """Close the connection immediately, without a TLS shutdown."""
        self._socket.socket.close()


class _PooledResponseBody(httpx.AsyncByteStream):
    """The body stream of a response. Closing the stream returns its connection to the pool."""

    def __init__(self, pool: HttpConnectionPool, connection: _HttpConnection) -> None:
        self._pool = pool
        self._connection = connection
        self._is_open = True

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._connection.iter_response_body()

    def close(self) -> None:
        """Free the connection."""
        if self._is_open:
            self._is_open = False
            self._pool.release_connection(self._connection)

    async def aclose(self) -> None:
        self.close()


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
        if isinstance(stream, _PooledResponseBody):
            stream.close()
        else:
            with trio.move_on_after(1, shield=True):
                await stream.aclose()
    return b"".join(chunks) if size <= max_bytes else None


async def _open_unix_socket(path: Path) -> trio.SocketStream:
    """Connect to a Unix domain socket, also if its path is longer than a socket's address can be (unix(7))."""
    if len(os.fsencode(path)) <= _MAX_SOCKET_PATH_BYTES:
        return await trio.open_unix_socket(path)
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return await trio.open_unix_socket(f"/proc/self/fd/{folder}/{path.name}")
    finally:
        os.close(folder)


def _get_url_origin(url: httpx.URL) -> Origin:
    return url.scheme, url.host, url.port


def _get_request_timeouts(request: httpx.Request) -> Mapping[str, float]:
    timeouts: Mapping[str, float] = request.extensions.get("timeout", _NO_TIMEOUTS)
    return timeouts


class _RequestPhaseTimeout:
    """Limits each phase of a request in time, and converts its errors to those that httpx's transports raise."""

    def __init__(
        self, seconds: float, network_error: type[httpx.NetworkError], timeout_error: type[httpx.TimeoutException]
    ) -> None:
        self._scope = trio.CancelScope(deadline=trio.current_time() + seconds)
        self._network_error = network_error
        self._timeout_error = timeout_error

    def start_next_phase(
        self, seconds: float, network_error: type[httpx.NetworkError], timeout_error: type[httpx.TimeoutException]
    ) -> None:
        """Start the next phase in the same cancel scope. A new scope would take 10 µs."""
        self._scope.deadline = trio.current_time() + seconds
        self._network_error = network_error
        self._timeout_error = timeout_error

    def __enter__(self) -> _RequestPhaseTimeout:
        self._scope.__enter__()
        return self

    def __exit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._scope.__exit__(error_type, error, traceback)
        if self._scope.cancelled_caught:
            raise self._timeout_error("") from None
        if isinstance(error, OSError | trio.BrokenResourceError | trio.ClosedResourceError):
            raise self._network_error(describe_connection_error(error)) from error


def _create_h11_connection() -> h11.Connection:
    """Return the HTTP/1.1 state machine for one request and its response."""
    return h11.Connection(h11.CLIENT, max_incomplete_event_size=_MAX_RESPONSE_HEAD_BYTES)


def _serialize_request(http: h11.Connection, request: httpx.Request) -> bytes:
    """Return the head and the body of a request. Raises httpx.LocalProtocolError."""
    # h11 rejects whitespace around a value, as in a pasted token. Servers ignore that whitespace.
    headers = [(name, value.strip(b" \t")) for name, value in request.headers.raw]
    head = None
    with suppress(h11.LocalProtocolError):  # its text quotes the header, which may be a token
        head = h11.Request(method=request.method, target=request.url.raw_path, headers=headers)
    if head is None:
        raise httpx.LocalProtocolError("a header has characters that can't be sent")
    try:
        message = http.send(head)
        if request.content:
            message += http.send(h11.Data(data=request.content))
        return message + http.send(h11.EndOfMessage())
    except h11.LocalProtocolError as error:
        raise httpx.LocalProtocolError(str(error)) from error


def _describe_protocol_error(error: h11.RemoteProtocolError, *, in_body: bool, closed: bool) -> str:
    """Return the message for a response that h11 can't parse. `closed` is True if the server closed the connection."""
    if closed:
        return _TRUNCATED_MESSAGE if in_body else "the connection was closed without an answer"
    if error.error_status_hint == httpx.codes.REQUEST_HEADER_FIELDS_TOO_LARGE:
        return "the remote server sent HTTP response headers that are too long; check the URL and any proxy in between"
    if in_body and "chunk footer" in str(error):
        return (
            "the remote server sent a malformed HTTP response (a chunk is longer than its declared size); "
            "try again, and check any proxy in between"
        )
    if in_body:
        return "the response has an invalid chunk"
    if "Content-Length" in str(error) or "Transfer-Encoding" in str(error):
        return "the response has invalid Content-Length or Transfer-Encoding headers"
    return _NOT_HTTP_MESSAGE
