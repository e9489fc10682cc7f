"""Serves one client connection with Hypercorn's protocol code, adding limits that Hypercorn's own worker lacks.

Hypercorn's worker waits forever for a client that sends its headers byte by byte or does not read its response. A
protocol error in one connection ends the whole server, and the worker starts a task per request just to time idleness.
Hypercorn's connection class is not a public interface, and only this module may use Hypercorn's internals.
pyproject.toml pins the minor version, tests/unit/api/test_hypercorn_connection.py detects changes to the internals, and
tests/unit/api/test_server.py covers every limit.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from socket import MSG_PEEK
from typing import Any
from urllib.parse import quote

import h11
import msgspec
import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.h2 import H2Protocol
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.tcp_server import MAX_RECV, TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, ConnectionState

from acme_manager.api.capacity import Capacity
from acme_manager.api.tls_handshake import HandshakeFailed, secured
from acme_manager.net.h11_workaround import prevent_header_backtracking

prevent_header_backtracking()

_log = structlog.get_logger(__name__)


_LAST_CALL = 0.25  # a proxy reuses its busy connections within this time
_PART = 64 * 1024
_ASCII = bytes(range(128))
_INTERNAL_ERROR = 2  # RFC 9113 section 7
_UNBUFFERED = (b"x-accel-buffering", b"no")


class ConnectionTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """How long a client may take, in seconds; `inf` means no limit."""

    header: float = 10.0  # from opening the connection, or its first byte, to the end of a request's head
    idle: float = 300.0  # between two requests
    write: float = 30.0  # to read each part of a response
    drain: float = 20.0  # to finish requests in progress once the server stops


class Context(WorkerContext):
    """The state that all connections of a server share: timeouts, capacity, idle timers and pending writes."""

    def __init__(self, limits: ConnectionTimeouts) -> None:
        super().__init__(None)
        self.limits = limits
        self.capacity = Capacity.here()
        self.idle: dict[IdleTimer, None] = {}  # in the order in which they became idle
        self._open = 0
        self._drained = inf
        self._writes: set[trio.CancelScope] = set()

    async def stop(self) -> float:
        """Close each connection after its next response, or soon if idle. Return the deadline for all to be closed.

        Idle connections get a grace period: a request may be in transit, and its client could not know the outcome.
        """
        self._drained = trio.current_time() + self.limits.drain
        await self.terminated.set()
        for timer in tuple(self.idle):
            timer.hurry(_LAST_CALL)
        for scope in self._writes:
            scope.deadline = min(scope.deadline, self._drained)
        return self._drained

    @contextmanager
    def counted(self) -> Iterator[int]:
        """Count a connection while the block runs, and yield the number of connections over the limit.

        At the limit, the connection that has been idle longest is closed to make room. Clients expect that to happen.
        """
        self._open += 1
        try:
            excess = max(0, self._open - self.capacity.connections)
            if excess:
                longest_idle = next((timer for timer in self.idle if timer.has_served), None)
                if longest_idle:
                    longest_idle.hurry()
                    excess = 0
            yield excess
        finally:
            self._open -= 1

    async def first_byte(self, stream: trio.SocketStream) -> bytes:
        """Return the client's first byte without consuming it. Empty on a timeout or if the client has disconnected."""
        timer = IdleTimer(self)
        first_byte = b""
        await timer.restart()
        try:
            with timer.watch(trio.current_time() + self.limits.header), suppress(OSError):
                first_byte = await stream.socket.recv(1, MSG_PEEK)
        finally:
            self.idle.pop(timer, None)
        return first_byte

    @contextmanager
    def writing(self) -> Iterator[trio.CancelScope]:
        """Open a scope for one write: cancellation does not cut the write short, but a deadline does."""
        deadline = min(trio.current_time() + self.limits.write, self._drained)
        with trio.CancelScope(deadline=deadline, shield=True) as scope:
            self._writes.add(scope)
            try:
                yield scope
            finally:
                self._writes.discard(scope)


class IdleTimer:
    """Closes a connection that is idle for too long, by setting a deadline on the pending read.

    The class has the interface of Hypercorn's own timer (a sleeping task), so that Hypercorn's code can drive it.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._due = inf
        self._read: trio.CancelScope | None = None
        self.has_served = False

    async def restart(self, *_unused: object) -> None:
        """Start timing: the connection has become idle."""
        self._context.idle.pop(self, None)
        self._context.idle[self] = None
        seconds_left = self._context.limits.idle
        if self._context.terminated.is_set():
            seconds_left = 0.0 if self.has_served else min(seconds_left, _LAST_CALL)
        self._move(trio.current_time() + seconds_left)

    async def stop(self) -> None:
        """Stop timing: a request has arrived."""
        self.has_served = True
        self._context.idle.pop(self, None)
        self._move(inf)

    def hurry(self, left: float = 0.0) -> None:
        """Close the idle connection after `delay_seconds`, because the server is stopping or is at its limit."""
        self._context.idle.pop(self, None)
        self._move(trio.current_time() + left)

    def watch(self, deadline: float) -> trio.CancelScope:
        """Return a scope for the next read. It ends at the deadline, or when the connection has been idle too long."""
        self._read = trio.CancelScope(deadline=min(deadline, self._due))
        return self._read

    def _move(self, due: float) -> None:
        self._due = due
        if self._read is not None:
            self._read.deadline = due


class Connection(TCPServer):
    """Serves one TCP or TLS connection."""

    def __init__(self, app: ASGIFramework, config: Config, context: Context, stream: Any) -> None:
        super().__init__(ASGIWrapper(app), config, context, ConnectionState({}), stream)
        self._shared = context
        self._timer = IdleTimer(context)
        self.idle_task = self._timer  # type: ignore[assignment]
        self._unsent = bytearray()
        self._reading = trio.CancelScope()

    async def run(self, tls: ssl.SSLContext | None = None) -> None:
        """Serve until either side closes. Never raises: one client's errors must not affect the others."""
        try:
            if tls is not None:
                self.stream = await secured(self.stream, tls, self._shared.limits.header)
            await super().run()
        except HandshakeFailed:
            return
        except Exception as error:  # noqa: BLE001
            _log.warning(
                "HTTP connection closed after an unexpected error; other connections are not affected. No action is "
                "needed unless this repeats",
                error=repr(error),
            )
        finally:
            self._shared.idle.pop(self._timer, None)

    async def protocol_send(self, event: Event) -> None:
        """Handle an event from the protocol: write, close, or time how long the connection is idle."""
        if isinstance(event, Updated):
            await self._reset_broken_off()
        if not isinstance(event, RawData):
            await super().protocol_send(event)
            if isinstance(event, Closed):
                self._reading.cancel()  # Hypercorn would wait forever to handle a request that came with the last one
            return
        self._unsent += event.data
        if self._unsent and (len(self._unsent) >= _PART or not self._in_answer()):
            await self._write()

    async def _reset_broken_off(self) -> None:
        """Reset the HTTP/2 streams whose response was aborted, because their clients would wait for the rest."""
        protocol = self.protocol.protocol
        if not isinstance(protocol, H2Protocol):
            return
        for stream_id, buffer in tuple(protocol.stream_buffers.items()):
            if stream_id not in protocol.streams and not buffer._complete:  # noqa: SLF001 `complete` also requires that the data was sent
                stream = protocol.connection.streams.get(stream_id)
                if stream is not None and not stream.closed:  # the client may have closed it
                    protocol.connection.reset_stream(stream_id, _INTERNAL_ERROR)
                await buffer.close()  # only after the reset: a closed buffer looks like the end of a complete response
                await self.protocol_send(RawData(protocol.connection.data_to_send()))

    async def _write(self) -> None:
        async with self.send_lock:
            data = bytes(self._unsent)
            self._unsent = bytearray()
            with self._shared.writing() as scope:
                try:
                    await self.stream.send_all(data)
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    await self.protocol.handle(Closed())
        if scope.cancelled_caught:
            await trio.aclose_forcefully(self.stream)

    async def _read_data(self) -> None:
        if isinstance(self.protocol.protocol, H11Protocol):
            is_stopping = self._shared.terminated.is_set
            self.protocol.protocol.connection = Http1(self.config.h11_max_incomplete_size, is_stopping)
        with self._reading:
            await self._read()
        await self.protocol.handle(Closed())

    async def _read(self) -> None:
        head_deadline = trio.current_time() + self._shared.limits.header
        while True:
            data = b""
            try:
                with self._timer.watch(head_deadline):
                    data = bytes(await self.stream.receive_some(MAX_RECV))
            except (trio.ClosedResourceError, trio.BrokenResourceError):
                pass
            if not data:
                break
            await self.protocol.handle(RawData(data if data.isascii() else self._encoded(data)))
            head_deadline = (
                min(head_deadline, trio.current_time() + self._shared.limits.header) if self._in_head() else inf
            )

    def _encoded(self, data: bytes) -> bytes:
        """Percent-encode non-ASCII characters in a request line, which h11 refuses. curl sends `?q=bücher` as is."""
        protocol = self.protocol.protocol
        if not isinstance(protocol, H11Protocol) or protocol.connection.their_state is not h11.IDLE or self._in_head():
            return data
        line, newline, rest = data.partition(b"\n")
        try:
            return quote(line.decode(), safe=_ASCII).encode() + newline + rest
        except UnicodeDecodeError:
            return data

    def _in_head(self) -> bool:
        """Return whether a request's head has started to arrive but is not complete."""
        protocol = self.protocol.protocol
        if not isinstance(protocol, H11Protocol):
            return False
        return protocol.connection.their_state is h11.IDLE and bool(protocol.connection.trailing_data[0])

    def _in_answer(self) -> bool:
        """Return whether a response is being sent whose chunks can be combined, as each write is expensive.

        False if the response has `X-Accel-Buffering: no`, which also signals to proxies that the client waits for each
        chunk.
        """
        protocol = self.protocol.protocol
        if not isinstance(protocol, H11Protocol) or protocol.connection.our_state is not h11.SEND_BODY:
            return False
        response = getattr(protocol.stream, "response", None)  # missing for Hypercorn's own responses
        return response is None or _UNBUFFERED not in response["headers"]


_ABSOLUTE = re.compile(rb"https?://([^/?#@]+)(/[^?]*)?(\?.*)?", re.IGNORECASE)
_HTTP2 = b"2.0"


class Http1(h11.Connection):
    """An h11 connection that agrees with a reverse proxy on where each request begins and which path it targets.

    A proxy may restrict outside clients to one path, so they must not be able to send requests that the proxy has not
    checked.

    Once `is_stopping` returns True, responses have `Connection: close`, so that no further request races with the
    shutdown.
    """

    def __init__(self, most: int, stopping: Callable[[], bool]) -> None:
        super().__init__(h11.SERVER, max_incomplete_event_size=most)
        self._has_begun = False
        self._stopping = stopping

    def send_with_data_passthrough(self, event: h11.Event) -> list[bytes] | None:
        """Serialize an event into chunks, adding `Connection: close` to a response while the server is stopping."""
        if isinstance(event, h11.Response) and self._stopping():
            headers = [*event.headers, (b"connection", b"close")]
            event = h11.Response(status_code=event.status_code, headers=headers)
        return super().send_with_data_passthrough(event)

    def next_event(self) -> Any:
        """Return the next event. Raises RemoteProtocolError."""
        event = super().next_event()
        return self._read(event) if isinstance(event, h11.Request) else event

    def _read(self, request: h11.Request) -> h11.Request:
        if request.http_version == _HTTP2 and self._has_begun:
            raise h11.RemoteProtocolError(
                "this connection already uses HTTP/1.1: open a new connection to use HTTP/2", error_status_hint=505
            )
        self._has_begun = True
        # Hypercorn would switch to HTTP/2 for `Upgrade: h2c`. The proxy would then only copy bytes, and check no
        # further request. An HTTP/2 client must start with HTTP/2, or negotiate it in the TLS handshake (RFC 9113
        # section 3).
        headers = [(name, value) for name, value in request.headers if name != b"upgrade"]
        target = request.target
        if not target.startswith(b"/"):
            target, headers = _without_authority(request, headers)
        elif len(headers) == len(request.headers):
            return request
        return h11.Request(method=request.method, target=target, headers=headers, http_version=request.http_version)


def _without_authority(
    request: h11.Request, headers: list[tuple[bytes, bytes]]
) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Return the path and headers for a request to an absolute URL, whose host replaces `Host` (RFC 9112, 3.2.2)."""
    if request.target == b"*":
        return request.target, headers
    url = _ABSOLUTE.fullmatch(request.target)
    if url is None:
        raise h11.RemoteProtocolError(
            "the HTTP request line is invalid: its target must be a path, such as /health, or an absolute URL",
            error_status_hint=400,
        )
    other_headers = [(name, value) for name, value in headers if name != b"host"]
    return (url[2] or b"/") + (url[3] or b""), [(b"host", url[1]), *other_headers]
