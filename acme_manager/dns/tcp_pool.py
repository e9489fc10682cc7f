"""A pool of TCP connections to name servers, for dynamic updates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import trio

T = TypeVar("T")
HostAndPort = tuple[str, int]
Talk = Callable[[trio.SocketStream], Awaitable[T]]

_IDLE = 2.0  # seconds; many servers close a connection that is idle for longer


class KeptStreams:
    """TCP connections that dynamic updates use in turn. Outside of `lasting`, each is closed after its use."""

    def __init__(self) -> None:
        self._users = 0
        self._idle: dict[HostAndPort, list[tuple[float, trio.SocketStream]]] = {}

    @contextmanager
    def lasting(self) -> Iterator[None]:
        """Keep connections until the last of these blocks ends."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                for _, stream in [one for kept in self._idle.values() for one in kept]:
                    stream.socket.close()
                self._idle.clear()

    async def use(self, place: HostAndPort, talk: Talk[T]) -> T:
        """Return what `talk` returns, which has a connection to itself. Raises what that raises, and OSError.

        It may be called again: a server can close an idle connection at the very moment when it is used.
        """
        if (kept := self._kept(place)) is not None:
            with suppress(OSError, trio.BrokenResourceError):
                return await self._use(place, kept, talk)
        return await self._use(place, await trio.open_tcp_stream(*place), talk)

    async def _use(self, place: HostAndPort, stream: trio.SocketStream, talk: Talk[T]) -> T:
        try:
            result = await talk(stream)
        except BaseException:
            stream.socket.close()
            raise
        if self._users:
            self._idle.setdefault(place, []).append((trio.current_time() + _IDLE, stream))
        else:
            stream.socket.close()
        return result

    def _kept(self, place: HostAndPort) -> trio.SocketStream | None:
        """Return an idle connection, unless the server may close it, or has: then it is readable."""
        kept = self._idle.get(place, [])
        while kept:
            until, stream = kept.pop(0)  # the oldest, so that none stays open that is needed no more
            with suppress(OSError):
                if trio.current_time() < until and not stream.socket.is_readable():
                    return stream
            stream.socket.close()
        return None
