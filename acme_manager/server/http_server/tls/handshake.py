"""The server side of the TLS handshake, with a timeout and a limit on concurrent handshakes."""

from __future__ import annotations

import ssl
from contextlib import suppress
from socket import MSG_PEEK
from typing import Any

import trio
from typing_extensions import override

from acme_manager.server.http_server.tls.alpn_challenge import PrefixReplayStream

_MAX_STEPS_PER_LOOP_ITERATION = 4  # each handshake step takes a few milliseconds


class TlsHandshakeFailed(Exception):
    """The client was too slow, has disconnected, or refuses what the server offers."""


class _HandshakeRateLimiter:
    """Admits a few waiting handshakes in each iteration of the event loop, the newest first.

    A handshake takes milliseconds, and clients give up after a few seconds. If hundreds arrived at once and were served
    in order, each would time out just before its turn and reconnect, forever. Clients that have disconnected cost
    nothing.
    """

    def __init__(self) -> None:
        self._free_slots = _MAX_STEPS_PER_LOOP_ITERATION
        self._waiting: list[trio.Event] = []

    async def wait_for_turn(self) -> None:
        """Wait until the caller may perform a handshake step."""
        if self._free_slots:
            self._free_slots -= 1
        else:
            turn = trio.Event()
            self._waiting.append(turn)
            try:
                await turn.wait()
            except trio.Cancelled:
                if turn.is_set():
                    self._release_slot()
                else:
                    self._waiting.remove(turn)
                raise
        try:
            await trio.lowlevel.checkpoint()
        finally:
            self._release_slot()

    def _release_slot(self) -> None:
        if self._waiting:
            self._waiting.pop().set()
        else:
            self._free_slots += 1


_handshake_limiter = _HandshakeRateLimiter()


class _HandshakeTimeoutStream(PrefixReplayStream):
    """A stream that limits the client's time for each handshake message. Delays caused by the server don't count."""

    def __init__(self, stream: Any, timeout: float) -> None:
        super().__init__(stream, b"")
        self._timeout = timeout
        self._seconds_left = timeout
        self._has_received_hello = False

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        started_at = trio.current_time()
        with trio.fail_after(max(self._seconds_left, 0.0)):
            data = await super().receive_some(max_bytes)  # data that has arrived is received even after the deadline
        self._seconds_left -= trio.current_time() - started_at
        await _handshake_limiter.wait_for_turn()
        if not self._has_received_hello and await self._has_client_disconnected():
            raise trio.BrokenResourceError("the client closed the connection before the server responded")
        self._has_received_hello = True
        return data

    async def _has_client_disconnected(self) -> bool:
        try:
            return self.socket.is_readable() and not await self.socket.recv(1, MSG_PEEK)
        except OSError:
            return True

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await super().send_all(data)
        self._seconds_left = self._timeout


class _AlertCapturingSslContext:
    """An SSL context wrapper that keeps OpenSSL's output, because Trio drops the alert that explains a failure."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        self.unsent = ssl.MemoryBIO()

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> ssl.SSLObject:
        self.unsent = outgoing
        return self._context.wrap_bio(incoming, outgoing, **options)


async def accept_tls_handshake(stream: Any, context: ssl.SSLContext, timeout: float) -> trio.SSLStream[Any]:
    """Return the stream with TLS. The client has `timeout` seconds for each message. Raises TlsHandshakeFailed."""
    timed_stream = _HandshakeTimeoutStream(stream, timeout)
    capturing_context = _AlertCapturingSslContext(context)
    tls_stream: trio.SSLStream[Any] = trio.SSLStream(
        timed_stream,
        capturing_context,  # type: ignore[arg-type]
        server_side=True,
        https_compatible=True,
    )
    with suppress(trio.BrokenResourceError, trio.TooSlowError):
        await tls_stream.do_handshake()
        tls_stream.transport_stream = stream  # the limits apply only to the handshake
        return tls_stream
    discard_tls_stream(tls_stream)
    with trio.move_on_after(timeout), suppress(trio.BrokenResourceError):
        await stream.send_all(capturing_context.unsent.read())
    raise TlsHandshakeFailed


def discard_tls_stream(stream: trio.SSLStream[Any]) -> None:
    """Free the buffers of a stream that is no longer used.

    Trio's stream refers to itself, so the buffers would otherwise stay until a full garbage collection.
    """
    vars(stream).clear()
