"""Serves one client connection with Hypercorn's protocol code, adding limits that Hypercorn's own worker lacks.

Hypercorn's worker waits forever for a client that sends its headers byte by byte or does not read its response. A
protocol error in one connection ends the whole server, and the worker starts a task per request just to time idleness.
Hypercorn's connection class is not a public interface, and only this module may use Hypercorn's internals.
pyproject.toml pins the minor version, tests/unit/server/http_server/listener/test_hypercorn_connection.py detects
changes to the internals, and tests/unit/server/http_server/listener/test_server.py covers every limit.
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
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

from acme_manager.common.net.h11_workaround import prevent_header_backtracking
from acme_manager.common.util.concurrency import BurstLimiter, FastAcquire
from acme_manager.server.http_server.listener.capacity import ConnectionLimits
from acme_manager.server.http_server.tls.handshake import TlsHandshakeFailed, accept_tls_handshake, discard_tls_stream

prevent_header_backtracking()

_log = structlog.get_logger(__name__)


_SHUTDOWN_IDLE_GRACE_SECONDS = 0.25  # a proxy reuses its busy connections within this time
_WRITE_BUFFER_BYTES = 64 * 1024
_ASCII_BYTES = bytes(range(128))
_HTTP2_INTERNAL_ERROR = 2  # RFC 9113 section 7
_NO_BUFFERING_HEADER = (b"x-accel-buffering", b"no")


class ConnectionTimeouts(msgspec.Struct, frozen=True, kw_only=True):
    """How long a client may take, in seconds; `inf` means no limit."""

    header: float = 10.0  # from opening the connection, or its first byte, to the end of a request's head
    idle: float = 300.0  # between two requests
    write: float = 30.0  # to read each part of a response
    acknowledgement: float = 60.0  # for the client's host to acknowledge an event of a stream
    drain: float = 20.0  # to finish requests in progress once the server stops


class SharedConnectionState(WorkerContext):
    """The state that all connections of a server share: timeouts, capacity, idle timers and pending writes."""

    def __init__(self, timeouts: ConnectionTimeouts) -> None:
        super().__init__(None)
        self.timeouts = timeouts
        self.capacity = ConnectionLimits.for_current_process()
        self.reads = BurstLimiter()  # thousands of clients can send a request or disconnect at the same time
        self.idle_timers: dict[ConnectionIdleTimer, None] = {}  # in the order in which they became idle
        self._open_count = 0
        self._drain_deadline = inf
        self._write_scopes: set[trio.CancelScope] = set()

    async def start_draining(self) -> float:
        """Close each connection after its next response, or soon if idle. Return the deadline for all to be closed.

        Idle connections get a grace period: a request may be in transit, and its client could not know the outcome.
        """
        self._drain_deadline = trio.current_time() + self.timeouts.drain
        await self.terminated.set()
        for timer in tuple(self.idle_timers):
            timer.close_soon(_SHUTDOWN_IDLE_GRACE_SECONDS)
        for scope in self._write_scopes:
            scope.deadline = min(scope.deadline, self._drain_deadline)
        return self._drain_deadline

    @contextmanager
    def count_connection(self) -> Iterator[int]:
        """Count a connection while the block runs, and yield the number of connections over the limit.

        At the limit, the connection that has been idle longest is closed to make room. Clients expect that to happen.
        """
        self._open_count += 1
        try:
            excess = max(0, self._open_count - self.capacity.max_connections)
            if excess:
                longest_idle = next((timer for timer in self.idle_timers if timer.has_served), None)
                if longest_idle:
                    longest_idle.close_soon()
                    excess = 0
            yield excess
        finally:
            self._open_count -= 1

    async def peek_first_byte(self, stream: trio.SocketStream) -> bytes:
        """Return the client's first byte without consuming it. Empty on a timeout or if the client has disconnected."""
        timer = ConnectionIdleTimer(self)
        first_byte = b""
        await timer.restart()
        try:
            with timer.create_read_scope(trio.current_time() + self.timeouts.header), suppress(OSError):
                first_byte = await stream.socket.recv(1, socket.MSG_PEEK)
        finally:
            self.idle_timers.pop(timer, None)
        return first_byte

    @contextmanager
    def open_write_scope(self) -> Iterator[trio.CancelScope]:
        """Open a scope for one write: cancellation does not cut the write short, but a deadline does."""
        deadline = min(trio.current_time() + self.timeouts.write, self._drain_deadline)
        with trio.CancelScope(deadline=deadline, shield=True) as scope:
            self._write_scopes.add(scope)
            try:
                yield scope
            finally:
                self._write_scopes.discard(scope)


class ConnectionIdleTimer:
    """Closes a connection that is idle for too long, by setting a deadline on the pending read.

    The class has the interface of Hypercorn's own timer (a sleeping task), so that Hypercorn's code can drive it.
    """

    def __init__(self, context: SharedConnectionState) -> None:
        self._context = context
        self._deadline = inf
        self._read_scope: trio.CancelScope | None = None
        self.has_served = False

    async def restart(self, *_unused: object) -> None:
        """Start timing: the connection has become idle."""
        self._context.idle_timers.pop(self, None)
        self._context.idle_timers[self] = None
        seconds_left = self._context.timeouts.idle
        if self._context.terminated.is_set():
            seconds_left = 0.0 if self.has_served else min(seconds_left, _SHUTDOWN_IDLE_GRACE_SECONDS)
        self._set_deadline(trio.current_time() + seconds_left)

    async def stop(self) -> None:
        """Stop timing: a request has arrived."""
        self.has_served = True
        self._context.idle_timers.pop(self, None)
        self._set_deadline(inf)

    def close_soon(self, delay_seconds: float = 0.0) -> None:
        """Close the idle connection after `delay_seconds`, because the server is stopping or is at its limit."""
        self._context.idle_timers.pop(self, None)
        self._set_deadline(trio.current_time() + delay_seconds)

    def create_read_scope(self, deadline: float) -> trio.CancelScope:
        """Return a scope for the next read. It ends at the deadline, or when the connection has been idle too long."""
        self._read_scope = trio.CancelScope(deadline=min(deadline, self._deadline))
        return self._read_scope

    def _set_deadline(self, deadline: float) -> None:
        self._deadline = deadline
        if self._read_scope is not None:
            self._read_scope.deadline = deadline


class HttpServerConnection(TCPServer):
    """Serves one TCP or TLS connection."""

    def __init__(self, app: ASGIFramework, config: Config, context: SharedConnectionState, stream: Any) -> None:
        super().__init__(ASGIWrapper(app), config, context, ConnectionState({}), stream)
        self._shared_state = context
        self._timer = ConnectionIdleTimer(context)
        self.idle_task = self._timer  # type: ignore[assignment]
        self._socket = stream.socket
        self._unsent = bytearray()
        self._has_acknowledgement_timeout = False
        self._read_loop_scope = trio.CancelScope()

    async def run(self, tls: ssl.SSLContext | None = None) -> None:
        """Serve until either side closes. Never raises: one client's errors must not affect the others."""
        try:
            if tls is not None:
                self.stream = await accept_tls_handshake(self.stream, tls, self._shared_state.timeouts.header)
            await super().run()
        except TlsHandshakeFailed:
            return
        except Exception as error:  # noqa: BLE001
            _log.warning(
                "HTTP connection closed after an unexpected error; other connections are not affected. No action is "
                "needed unless this repeats",
                error=repr(error),
            )
        finally:
            self._shared_state.idle_timers.pop(self._timer, None)
            self._break_reference_cycles()

    def _break_reference_cycles(self) -> None:
        """Let reference counting free the closed connection, because a node with many connections rarely collects."""
        if isinstance(self.stream, trio.SSLStream):
            discard_tls_stream(self.stream)
        vars(self).clear()  # Hypercorn's protocol object refers back to this object

    async def protocol_send(self, event: Event) -> None:
        """Handle an event from the protocol: write, close, or time how long the connection is idle."""
        if isinstance(event, Updated):
            await self._reset_aborted_http2_streams()
        if not isinstance(event, RawData):
            await super().protocol_send(event)
            if isinstance(event, Closed):
                # Hypercorn would wait forever to handle a request that came with the last one
                self._read_loop_scope.cancel()
            return
        self._unsent += event.data
        if self._unsent and (len(self._unsent) >= _WRITE_BUFFER_BYTES or not self._is_sending_bufferable_response()):
            if not self._has_acknowledgement_timeout and self._is_sending_event_stream():
                self._detect_vanished_client()
            await self._flush_unsent_data()

    async def _reset_aborted_http2_streams(self) -> None:
        """Reset the HTTP/2 streams whose response was aborted, because their clients would wait for the rest."""
        protocol = self.protocol.protocol
        if not isinstance(protocol, H2Protocol):
            return
        for stream_id, buffer in tuple(protocol.stream_buffers.items()):
            if stream_id not in protocol.streams and not buffer._complete:  # noqa: SLF001 `complete` also requires that the data was sent
                stream = protocol.connection.streams.get(stream_id)
                if stream is not None and not stream.closed:  # the client may have closed it
                    protocol.connection.reset_stream(stream_id, _HTTP2_INTERNAL_ERROR)
                await buffer.close()  # only after the reset: a closed buffer looks like the end of a complete response
                await self.protocol_send(RawData(protocol.connection.data_to_send()))

    async def _flush_unsent_data(self) -> None:
        async with FastAcquire(self.send_lock):
            data = bytes(self._unsent)
            self._unsent = bytearray()
            with self._shared_state.open_write_scope() as scope:
                try:
                    await self.stream.send_all(data)
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    await self.protocol.handle(Closed())
        if scope.cancelled_caught:
            await trio.aclose_forcefully(self.stream)

    async def _read_data(self) -> None:
        if isinstance(self.protocol.protocol, H11Protocol):
            is_stopping = self._shared_state.terminated.is_set
            self.protocol.protocol.connection = ProxySafeHttp1Connection(
                self.config.h11_max_incomplete_size, is_stopping
            )
        with self._read_loop_scope:
            await self._read_until_closed()
        await self.protocol.handle(Closed())

    async def _read_until_closed(self) -> None:
        head_deadline = trio.current_time() + self._shared_state.timeouts.header
        while True:
            data = b""
            try:
                with self._timer.create_read_scope(head_deadline):
                    data = bytes(await self.stream.receive_some(MAX_RECV))
            except (trio.ClosedResourceError, trio.BrokenResourceError):
                pass
            await self._shared_state.reads.wait_for_turn()
            if not data:
                break
            await self.protocol.handle(RawData(data if data.isascii() else self._percent_encode_request_line(data)))
            head_deadline = (
                min(head_deadline, trio.current_time() + self._shared_state.timeouts.header)
                if self._is_receiving_request_head()
                else inf
            )

    def _percent_encode_request_line(self, data: bytes) -> bytes:
        """Percent-encode non-ASCII characters in a request line, which h11 refuses. curl sends `?q=bücher` as is."""
        protocol = self.protocol.protocol
        if (
            not isinstance(protocol, H11Protocol)
            or protocol.connection.their_state is not h11.IDLE
            or self._is_receiving_request_head()
        ):
            return data
        line, newline, rest = data.partition(b"\n")
        try:
            return quote(line.decode(), safe=_ASCII_BYTES).encode() + newline + rest
        except UnicodeDecodeError:
            return data

    def _is_receiving_request_head(self) -> bool:
        """Return whether a request's head has started to arrive but is not complete."""
        protocol = self.protocol.protocol
        if not isinstance(protocol, H11Protocol):
            return False
        return protocol.connection.their_state is h11.IDLE and bool(protocol.connection.trailing_data[0])

    def _is_sending_bufferable_response(self) -> bool:
        """Return whether a response is being sent whose chunks can be combined, as each write is expensive.

        False if the response has `X-Accel-Buffering: no`, which also signals to proxies that the client waits for each
        chunk.
        """
        protocol = self.protocol.protocol
        if not isinstance(protocol, H11Protocol) or protocol.connection.our_state is not h11.SEND_BODY:
            return False
        response = getattr(protocol.stream, "response", None)  # missing for Hypercorn's own responses
        return response is None or _NO_BUFFERING_HEADER not in response["headers"]

    def _detect_vanished_client(self) -> None:
        """Make the kernel close the connection if data is not acknowledged in time, instead of after 15 minutes."""
        self._has_acknowledgement_timeout = True
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # only Linux has this option
            milliseconds = round(self._shared_state.timeouts.acknowledgement * 1000)
            with suppress(OSError):  # the connection is closed
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)

    def _is_sending_event_stream(self) -> bool:
        protocol = self.protocol.protocol
        is_sending_body = isinstance(protocol, H11Protocol) and protocol.connection.our_state is h11.SEND_BODY
        return is_sending_body and not self._is_sending_bufferable_response()


_ABSOLUTE_URL = re.compile(rb"https?://([^/?#@]+)(/[^?]*)?(\?.*)?", re.IGNORECASE)
_HTTP2_VERSION = b"2.0"


class ProxySafeHttp1Connection(h11.Connection):
    """An h11 connection that agrees with a reverse proxy on where each request begins and which path it targets.

    A proxy may restrict outside clients to one path, so they must not be able to send requests that the proxy has not
    checked.

    Once `is_stopping` returns True, responses have `Connection: close`, so that no further request races with the
    shutdown.
    """

    def __init__(self, max_head_bytes: int, is_stopping: Callable[[], bool]) -> None:
        super().__init__(h11.SERVER, max_incomplete_event_size=max_head_bytes)
        self._has_received_request = False
        self._is_stopping = is_stopping

    def send_with_data_passthrough(self, event: h11.Event) -> list[bytes] | None:
        """Serialize an event into chunks, adding `Connection: close` to a response while the server is stopping."""
        if isinstance(event, h11.Response) and self._is_stopping():
            headers = [*event.headers, (b"connection", b"close")]
            event = h11.Response(status_code=event.status_code, headers=headers)
        return super().send_with_data_passthrough(event)

    def next_event(self) -> Any:
        """Return the next event. Raises RemoteProtocolError."""
        event = super().next_event()
        return self._normalize_request(event) if isinstance(event, h11.Request) else event

    def _normalize_request(self, request: h11.Request) -> h11.Request:
        if request.http_version == _HTTP2_VERSION and self._has_received_request:
            raise h11.RemoteProtocolError(
                "this connection already uses HTTP/1.1: open a new connection to use HTTP/2", error_status_hint=505
            )
        self._has_received_request = True
        # Hypercorn would switch to HTTP/2 for `Upgrade: h2c`. The proxy would then only copy bytes, and check no
        # further request. An HTTP/2 client must start with HTTP/2, or negotiate it in the TLS handshake (RFC 9113
        # section 3).
        headers = [(name, value) for name, value in request.headers if name != b"upgrade"]
        target = request.target
        if not target.startswith(b"/"):
            target, headers = _convert_to_origin_form(request, headers)
        elif len(headers) == len(request.headers):
            return request
        return h11.Request(method=request.method, target=target, headers=headers, http_version=request.http_version)


def _convert_to_origin_form(
    request: h11.Request, headers: list[tuple[bytes, bytes]]
) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Return the path and headers for a request to an absolute URL, whose host replaces `Host` (RFC 9112, 3.2.2)."""
    if request.target == b"*":
        return request.target, headers
    url = _ABSOLUTE_URL.fullmatch(request.target)
    if url is None:
        raise h11.RemoteProtocolError(
            "the HTTP request line is invalid: its target must be a path, such as /health, or an absolute URL",
            error_status_hint=400,
        )
    other_headers = [(name, value) for name, value in headers if name != b"host"]
    return (url[2] or b"/") + (url[3] or b""), [(b"host", url[1]), *other_headers]
