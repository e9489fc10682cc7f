"""The server side of the TLS handshake, with a timeout and a limit on concurrent handshakes."""

from __future__ import annotations

import ssl
from contextlib import suppress
from socket import MSG_PEEK
from typing import Any

import trio
from typing_extensions import override

from acme_manager.api.acme_tls import Replayed

_AT_ONCE = 4  # steps of some milliseconds between two turns of everything else


class HandshakeFailed(Exception):
    """The client was too slow, has gone, or refuses what the server offers."""


class _Turns:
    """Lets some of those who wait for a handshake go on in each round of the event loop, the newest first.

    A handshake takes milliseconds, and clients give up after some seconds. If hundreds came at once and were served in
    turn, each would give up just before it is served, and come again, for ever. Those who have gone cost nothing.
    """

    def __init__(self) -> None:
        self._free = _AT_ONCE
        self._waiting: list[trio.Event] = []

    async def take(self) -> None:
        """Return when it is the caller's turn."""
        if self._free:
            self._free -= 1
        else:
            turn = trio.Event()
            self._waiting.append(turn)
            try:
                await turn.wait()
            except trio.Cancelled:
                if turn.is_set():
                    self._pass_on()
                else:
                    self._waiting.remove(turn)
                raise
        try:
            await trio.lowlevel.checkpoint()
        finally:
            self._pass_on()

    def _pass_on(self) -> None:
        if self._waiting:
            self._waiting.pop().set()
        else:
            self._free += 1


_turns = _Turns()


class _Greeting(Replayed):
    """A connection whose client has some seconds for each of its messages. Whatever waits for us is not counted."""

    def __init__(self, stream: Any, limit: float) -> None:
        super().__init__(stream, b"")
        self._limit = self._left = limit
        self.done = self._greeted = False

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if self.done:
            return await super().receive_some(max_bytes)
        began = trio.current_time()
        with trio.fail_after(max(self._left, 0.0)):
            data = await super().receive_some(max_bytes)  # what is there is received, however late we look
        self._left -= trio.current_time() - began
        await _turns.take()
        if not self._greeted and await self._has_gone():
            raise trio.BrokenResourceError("the client closed the connection before the server responded")
        self._greeted = True
        return data

    async def _has_gone(self) -> bool:
        try:
            return self.socket.is_readable() and not await self.socket.recv(1, MSG_PEEK)
        except OSError:
            return True

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await super().send_all(data)
        self._left = self._limit


class _Outspoken:
    """A context that keeps hold of what OpenSSL has to say: Trio drops the alert that tells a client what is wrong."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self._context = context
        self.unsent = ssl.MemoryBIO()

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> ssl.SSLObject:
        self.unsent = outgoing
        return self._context.wrap_bio(incoming, outgoing, **options)


async def secured(stream: Any, context: ssl.SSLContext, limit: float) -> trio.SSLStream[Any]:
    """Return a connection with TLS; its client has `limit` seconds for each message. Raises HandshakeFailed."""
    greeting = _Greeting(stream, limit)
    outspoken = _Outspoken(context)
    found: trio.SSLStream[Any] = trio.SSLStream(greeting, outspoken, server_side=True, https_compatible=True)  # type: ignore[arg-type]
    failure: Exception | None = None
    try:
        await found.do_handshake()
    except (trio.BrokenResourceError, trio.TooSlowError) as error:
        failure = error
    if failure is not None:
        with trio.move_on_after(limit), suppress(trio.BrokenResourceError):
            await stream.send_all(outspoken.unsent.read())
        raise HandshakeFailed from failure
    greeting.done = True
    return found
