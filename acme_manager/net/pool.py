"""HTTP connections to other servers, which are kept for further requests.

They speak HTTP/1.1 over Trio's TLS streams. httpx's own transport could do this, and does if there is a
proxy; but it takes more than twice the CPU time: it sends the head and the body of a request separately, each as a TLS
record with a system call of its own, and scans its whole pool before and after each request.
"""

from __future__ import annotations

import functools
import math
import os
import ssl
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any

import httpx
import trio

from acme_manager.net.errors import reason
from acme_manager.net.http1 import END, ResponseHead, chunk_size, read_head, write_head
from acme_manager.net.proxy_config import Proxy, proxy_for
from acme_manager.net.proxy_transport import ThroughProxy
from acme_manager.util.concurrency import take_turn

_NO_TIMEOUTS: Mapping[str, float] = {}
_LONGEST_HEAD = 100 * 1024
_CHUNK = 64 * 1024
_CUT_OFF = "the connection was closed before the end of the response"
_LONGEST_SOCKET_PATH = 107  # bytes
_LONGEST_USE = 600.0  # seconds; then a new connection goes where the server's name leads by now

Origin = tuple[str, str, int | None]


parse_url = functools.lru_cache(256)(httpx.URL)
"""Parses a URL, which takes 20 µs. Many are used for each order. Raises httpx.InvalidURL."""


def new_request(
    method: str, url: httpx.URL, headers: Mapping[str, str], content: bytes, extensions: dict[str, Any]
) -> httpx.Request:
    """Return a request with the headers that httpx would add, in half of its time."""
    fields = [
        (b"Host", url.netloc),
        *((name.encode("ascii"), value.encode("ascii")) for name, value in headers.items()),
    ]
    if content or method in {"POST", "PUT", "PATCH"}:
        fields.append((b"Content-Length", str(len(content)).encode("ascii")))
    request = httpx.Request(method, url, headers=fields, stream=httpx.ByteStream(content), extensions=extensions)
    request.read()
    return request


class Connections(httpx.AsyncBaseTransport):
    """Sends each request directly to its server, or through the proxy that the environment specifies for it.

    Each of these ways has up to `most` connections at once, and keeps them for `idle` seconds after their last use.
    Raises httpx.TransportError, also if the proxy can't be used.
    """

    def __init__(self, tls: ssl.SSLContext, environ: Mapping[str, str], *, most: int, idle: float) -> None:
        self._tls, self._environ = tls, environ
        self._direct = KeptConnections(tls, most=most, idle=idle)
        self._limits = httpx.Limits(max_connections=most, max_keepalive_connections=most, keepalive_expiry=idle)
        self._proxies: dict[Proxy, ThroughProxy] = {}
        self._ways: dict[Origin, httpx.AsyncBaseTransport] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. The connection is free again once the response's stream is closed."""
        way = self._way_to(request.url)
        try:
            return await way.handle_async_request(request)
        except httpx.LocalProtocolError as error:
            told = str(error)
        # Raised here, so that nothing refers to the original error: its text has the value, which may be a token.
        raise httpx.LocalProtocolError("a header has characters that can't be sent" if "header value" in told else told)

    async def aclose(self) -> None:
        """Close the idle connections."""
        for way in (self._direct, *self._proxies.values()):
            await way.aclose()

    def _way_to(self, url: httpx.URL) -> httpx.AsyncBaseTransport:
        origin = _origin(url)
        if origin not in self._ways:
            proxy = proxy_for(str(url), self._environ)
            if proxy is not None and proxy not in self._proxies:
                self._proxies[proxy] = ThroughProxy(proxy, self._tls, self._limits)
            self._ways[origin] = self._direct if proxy is None else self._proxies[proxy]
        return self._ways[origin]


class KeptConnections(httpx.AsyncBaseTransport):
    """A transport with up to `most` connections at once, each kept for `idle` seconds after its last use.

    With `path`, they all lead to the Unix domain socket there, whatever the URL.

    Raises httpx.TransportError. Of a request's timeouts, `connect` includes the TLS handshake; `read` and `write` apply
    to each period of silence. Only the caller's deadline limits the wait for a free connection.
    """

    def __init__(self, tls: ssl.SSLContext, *, most: int, idle: float, path: Path | None = None) -> None:
        tls.set_alpn_protocols(["http/1.1"])
        self._tls, self._most, self._seconds, self._path = tls, most, idle, path
        self._turns = trio.Semaphore(most)
        self._idle: list[_Connection] = []  # most recently used last

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request. The connection is free again once the response's stream is closed."""
        await take_turn(self._turns)
        connection = None
        try:
            connection = self._kept(_origin(request.url)) or await self._connect(request)
            await connection.send(request)
            head = await connection.head()
        except BaseException:
            self._turns.release()
            if connection is not None:
                connection.close()
            raise
        return httpx.Response(head.status, headers=head.fields, stream=_Body(self, connection))

    def give_back(self, connection: _Connection) -> None:
        """Keep a connection whose response has been read completely; close any other."""
        self._turns.release()
        if not connection.begin_anew(trio.current_time() + self._seconds):
            connection.close()
            return
        self._idle.append(connection)
        while self._idle and (len(self._idle) > self._most or not self._idle[0].usable()):
            self._idle.pop(0).close()

    async def aclose(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()

    def _kept(self, origin: Origin) -> _Connection | None:
        for connection in reversed(self._idle.copy()):
            if connection.origin == origin:
                self._idle.remove(connection)
                if connection.usable():
                    return connection
                connection.close()
        return None

    async def _connect(self, request: httpx.Request) -> _Connection:
        host = request.url.raw_host.decode("ascii")
        port = request.url.port or (443 if request.url.scheme == "https" else 80)
        seconds = _timeouts(request).get("connect", math.inf)
        with _Phase(seconds, httpx.ConnectError, httpx.ConnectTimeout):
            if self._path:
                socket = await _open_unix_socket(self._path)
            else:
                socket = await trio.open_tcp_stream(host, port)
            if request.url.scheme != "https":
                return _Connection(_origin(request.url), socket, socket)
            name = request.extensions.get("sni_hostname", host)
            stream = trio.SSLStream(socket, self._tls, server_hostname=name, https_compatible=True)
            try:
                await stream.do_handshake()
            except BaseException:
                socket.socket.close()
                raise
            return _Connection(_origin(request.url), stream, socket)


class _Connection:
    """One connection, used for one request at a time. `socket` is the one below the stream."""

    def __init__(self, origin: Origin, stream: trio.abc.Stream, socket: trio.SocketStream) -> None:
        self.origin = origin
        self._stream, self._socket = stream, socket
        self._arrived = bytearray()  # and not read yet
        self._method = ""
        self._left = 0  # octets up to the next chunk or the end
        self._chunked, self._endless, self._lasting = False, False, False
        self._expires, self._timeouts = 0.0, _NO_TIMEOUTS
        self._last_use = trio.current_time() + _LONGEST_USE

    async def send(self, request: httpx.Request) -> None:
        """Send a whole request in one go, and wait for the begin of the response."""
        self._method, self._timeouts, self._lasting = request.method, _timeouts(request), False
        try:
            head = write_head(request.method, request.url.raw_path, request.headers.raw)
        except ValueError as error:
            raise httpx.LocalProtocolError(str(error)) from error
        with _Phase(self._timeouts.get("write", math.inf), httpx.WriteError, httpx.WriteTimeout) as phase:
            broken: trio.BrokenResourceError | None = None
            try:
                await self._stream.send_all(head + request.content)
            except trio.BrokenResourceError as error:
                broken = error
            if broken is not None:
                with suppress(trio.BrokenResourceError):
                    self._arrived += await self._stream.receive_some(_CHUNK)
                if self._arrived:
                    return  # the server has refused a long request before it has read all of it
                raise broken
            phase.begin(self._timeouts.get("read", math.inf), httpx.ReadError, httpx.ReadTimeout)
            self._arrived += await self._stream.receive_some(_CHUNK)

    async def head(self) -> ResponseHead:
        """Return the status and the headers, once they are complete."""
        while True:
            searched = 0
            while (end := END.search(self._arrived, searched)) is None:
                searched = max(0, len(self._arrived) - len(b"\r\n\r"))
                await self._more("the connection was closed without an answer")
            with _readable():
                head = read_head(bytes(self._arrived[: end.start()]), self._method)
            del self._arrived[: end.end()]
            if head.status >= httpx.codes.OK:
                self._chunked, self._lasting = head.chunked, head.lasting
                self._endless = head.length is None and not head.chunked
                self._left = sys.maxsize if self._endless else head.length or 0
                return head

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body of the response."""
        if self._chunked:
            await self._next_chunk()
        while self._left:
            if not self._arrived and not await self._receive():
                if self._endless:
                    return
                raise httpx.RemoteProtocolError(_CUT_OFF)
            part = bytes(self._arrived[: self._left])
            del self._arrived[: self._left]
            self._left -= len(part)
            yield part
            if self._chunked and not self._left:
                if await self._line():
                    raise httpx.RemoteProtocolError(
                        "the remote server sent a malformed HTTP response (a chunk is longer than its declared size); "
                        "try again, and check any proxy in between"
                    )
                await self._next_chunk()

    async def _next_chunk(self) -> None:
        with _readable():
            self._left = chunk_size(await self._line())
        if not self._left:
            while await self._line():  # trailers
                pass
            self._chunked = False

    async def _line(self) -> bytes:
        while (end := self._arrived.find(b"\n")) < 0:
            await self._more(_CUT_OFF)
        line = bytes(self._arrived[:end])
        del self._arrived[: end + 1]
        return line.removesuffix(b"\r")

    async def _more(self, otherwise: str) -> None:
        """Receive more of a head or a line."""
        if len(self._arrived) > _LONGEST_HEAD:
            raise httpx.RemoteProtocolError(
                "the remote server sent HTTP response headers that are too long; check the URL and any proxy in between"
            )
        if not await self._receive():
            raise httpx.RemoteProtocolError(otherwise)

    async def _receive(self) -> bool:
        """Return whether more has arrived; otherwise the connection is closed."""
        with _Phase(self._timeouts.get("read", math.inf), httpx.ReadError, httpx.ReadTimeout):
            octets = await self._stream.receive_some(_CHUNK)
        self._arrived += octets
        return bool(octets)

    def begin_anew(self, expires: float) -> bool:
        """Prepare for the next request. Returns False if the last one is incomplete or the server wants to close."""
        self._expires = min(expires, self._last_use)
        return self._lasting and not (self._left or self._chunked or self._arrived)

    def usable(self) -> bool:
        """Return whether an idle connection can be reused: not expired, and not readable, which would mean a close."""
        return trio.current_time() < self._expires and not self._socket.socket.is_readable()

    def close(self) -> None:
        """Close it immediately, without a TLS shutdown."""
        self._socket.socket.close()


class _Body(httpx.AsyncByteStream):
    """The body of a response."""

    def __init__(self, pool: KeptConnections, connection: _Connection) -> None:
        self._pool, self._connection, self._open = pool, connection, True

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self._connection.body()

    def close(self) -> None:
        """Free the connection."""
        if self._open:
            self._open = False
            self._pool.give_back(self._connection)

    async def aclose(self) -> None:
        self.close()


async def body_of(response: httpx.Response, most: int) -> bytes | None:
    """Read a response to its end, and free its connection. Return its body; None if that has more than `most` bytes."""
    stream, parts, size = response.stream, list[bytes](), 0
    assert isinstance(stream, httpx.AsyncByteStream)
    try:
        # Don't leave the loop early, which would leave httpx's generators to the garbage collector: closing the stream
        # ends it.
        async for part in stream:
            size += len(part)
            if size <= most:
                parts.append(part)
            else:
                await stream.aclose()
    except httpx.TransportError:
        if size <= most:
            raise
    finally:
        if isinstance(stream, _Body):
            stream.close()
        else:
            with trio.move_on_after(1, shield=True):
                await stream.aclose()
    return b"".join(parts) if size <= most else None


async def _open_unix_socket(path: Path) -> trio.SocketStream:
    """Connect to a Unix domain socket, also if its path is longer than a socket's address can be (unix(7))."""
    if len(os.fsencode(path)) <= _LONGEST_SOCKET_PATH:
        return await trio.open_unix_socket(path)
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return await trio.open_unix_socket(f"/proc/self/fd/{folder}/{path.name}")
    finally:
        os.close(folder)


def _origin(url: httpx.URL) -> Origin:
    return url.scheme, url.host, url.port


def _timeouts(request: httpx.Request) -> Mapping[str, float]:
    timeouts: Mapping[str, float] = request.extensions.get("timeout", _NO_TIMEOUTS)
    return timeouts


class _Phase:
    """Phases of a request, each limited in time. Their errors become those that httpx's own transports raise."""

    def __init__(self, seconds: float, broken: type[httpx.NetworkError], late: type[httpx.TimeoutException]) -> None:
        self._scope = trio.CancelScope(deadline=trio.current_time() + seconds)
        self._broken, self._late = broken, late

    def begin(self, seconds: float, broken: type[httpx.NetworkError], late: type[httpx.TimeoutException]) -> None:
        """Go on with the next phase. Each scope of its own would take 10 µs."""
        self._scope.deadline = trio.current_time() + seconds
        self._broken, self._late = broken, late

    def __enter__(self) -> _Phase:
        self._scope.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._scope.__exit__(kind, error, trace)
        if self._scope.cancelled_caught:
            raise self._late("") from None
        if isinstance(error, OSError | trio.BrokenResourceError | trio.ClosedResourceError):
            raise self._broken(reason(error)) from error


@contextmanager
def _readable() -> Iterator[None]:
    """Raise what httpx's own transports raise for a response that can't be read."""
    try:
        yield
    except ValueError as error:
        raise httpx.RemoteProtocolError(str(error)) from error
