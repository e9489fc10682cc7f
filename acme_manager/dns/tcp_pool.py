"""A pool of TCP connections to name servers, for dynamic updates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import trio

T = TypeVar("T")
HostAndPort = tuple[str, int]
Talk = Callable[[trio.SocketStream], Awaitable[T]]

_IDLE = 2.0  # many servers close a connection that is idle for longer


class KeptStreams:
    """TCP connections that dynamic updates reuse. Outside of `keep_alive`, each is closed after one use."""

    def __init__(self) -> None:
        self._users = 0
        self._idle: dict[HostAndPort, list[tuple[float, trio.SocketStream]]] = {}

    @contextmanager
    def lasting(self) -> Iterator[None]:
        """Keep idle connections open until the last of these blocks ends."""
        self._users += 1
        try:
            yield
        finally:
            self._users -= 1
            if not self._users:
                for entries in self._idle.values():
                    for _, stream in entries:
                        stream.socket.close()
                self._idle.clear()

    async def use(self, place: HostAndPort, talk: Talk[T]) -> T:
        """Call `exchange` with exclusive use of a connection, and return its result. Raises its errors, and OSError.

        `exchange` may be called twice, because a server can close an idle connection just when it is reused.
        """
        idle_stream = self._kept(place)
        if idle_stream is not None:
            with suppress(OSError, trio.BrokenResourceError):
                return await self._use(place, idle_stream, talk)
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
        """Return an idle connection that has not expired and is not readable, which would mean that it was closed."""
        entries = self._idle.get(place, [])
        while entries:
            expires_at, stream = entries.pop(0)  # oldest first, so that no unneeded connection stays open
            with suppress(OSError):
                if trio.current_time() < expires_at and not stream.socket.is_readable():
                    return stream
            stream.socket.close()
        return None
