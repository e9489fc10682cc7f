"""Helpers for Trio streams and TCP listeners."""

from __future__ import annotations

from contextlib import suppress

import trio


async def exactly(stream: trio.SocketStream, count: int) -> bytes:
    """Receive so many bytes. Raises ConnectionResetError if the stream ends before."""
    octets = bytearray()
    while len(octets) < count:
        more = await stream.receive_some(count - len(octets))
        if not more:
            raise ConnectionResetError("the remote host closed the connection without a response")
        octets += more
    return bytes(octets)


async def open_listeners(host: str | None, port: int, backlog: int | None = None) -> list[trio.SocketListener]:
    """Listen on an address; None means all of them. So does `::`, unless another program has the port of IPv4.

    Raises OSError.
    """
    found = list(await trio.open_tcp_listeners(port, host=host, backlog=backlog))
    if host == "::" and port:
        with suppress(OSError):
            found += await trio.open_tcp_listeners(port, host="0.0.0.0", backlog=backlog)  # noqa: S104 as asked for
    return found
