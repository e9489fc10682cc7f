"""A pool of TCP connections to name servers, for dynamic updates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import trio

T = TypeVar("T")
HostAndPort = tuple[str, int]
StreamExchange = Callable[[trio.SocketStream], Awaitable[T]]

_IDLE_TIMEOUT_SECONDS = 2.0  # many servers close a connection that is idle for longer


class DnsTcpConnectionPool:
    """TCP connections that dynamic updates reuse. Outside of `keep_alive`, each is closed after one use."""

    def __init__(self) -> None:
        self._keep_alive_count = 0
        self._idle_streams: dict[HostAndPort, list[tuple[float, trio.SocketStream]]] = {}

    @contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Keep idle connections open until the last of these blocks ends."""
        self._keep_alive_count += 1
        try:
            yield
        finally:
            self._keep_alive_count -= 1
            if not self._keep_alive_count:
                for entries in self._idle_streams.values():
                    for _, stream in entries:
                        stream.socket.close()
                self._idle_streams.clear()

    async def run_with_connection(self, address: HostAndPort, exchange: StreamExchange[T]) -> T:
        """Call `exchange` with exclusive use of a connection, and return its result. Raises its errors, and OSError.

        `exchange` may be called twice, because a server can close an idle connection just when it is reused.
        """
        idle_stream = self._take_idle_stream(address)
        if idle_stream is not None:
            with suppress(OSError, trio.BrokenResourceError):
                return await self._run_and_release_stream(address, idle_stream, exchange)
        return await self._run_and_release_stream(address, await trio.open_tcp_stream(*address), exchange)

    async def _run_and_release_stream(
        self, address: HostAndPort, stream: trio.SocketStream, exchange: StreamExchange[T]
    ) -> T:
        try:
            result = await exchange(stream)
        except BaseException:
            stream.socket.close()
            raise
        if self._keep_alive_count:
            self._idle_streams.setdefault(address, []).append((trio.current_time() + _IDLE_TIMEOUT_SECONDS, stream))
        else:
            stream.socket.close()
        return result

    def _take_idle_stream(self, address: HostAndPort) -> trio.SocketStream | None:
        """Return an idle connection that has not expired and is not readable, which would mean that it was closed."""
        entries = self._idle_streams.get(address, [])
        while entries:
            expires_at, stream = entries.pop(0)  # oldest first, so that no unneeded connection stays open
            with suppress(OSError):
                if trio.current_time() < expires_at and not stream.socket.is_readable():
                    return stream
            stream.socket.close()
        return None
