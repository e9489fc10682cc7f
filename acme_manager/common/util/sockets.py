"""Helpers for Trio streams and TCP listeners."""

from __future__ import annotations

from contextlib import suppress

import trio


async def receive_exactly(stream: trio.SocketStream, byte_count: int) -> bytes:
    """Receive exactly `byte_count` bytes. Raises ConnectionResetError if the stream ends earlier."""
    received = bytearray()
    while len(received) < byte_count:
        chunk = await stream.receive_some(byte_count - len(received))
        if not chunk:
            raise ConnectionResetError("the remote host closed the connection without a response")
        received += chunk
    return bytes(received)


async def open_listeners(host: str | None, port: int, backlog: int | None = None) -> list[trio.SocketListener]:
    """Open TCP listeners on an address, or on all addresses if `host` is None.

    `::` also means all addresses, unless another program uses the port on IPv4. Raises OSError.
    """
    listeners = list(await trio.open_tcp_listeners(port, host=host, backlog=backlog))
    if host == "::" and port:
        with suppress(OSError):
            listeners += await trio.open_tcp_listeners(port, host="0.0.0.0", backlog=backlog)  # noqa: S104 the caller requested all addresses
    return listeners
