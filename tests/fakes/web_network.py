"""Web servers at any address and port. Every connection is a socket pair, so nothing leaves the process."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import NamedTuple
from unittest import mock

import trio


class Request(NamedTuple):
    address: str
    port: int
    target: str
    headers: dict[str, str]


Site = Callable[[Request], bytes]
"""Returns the response. An empty response closes the connection."""


def respond(status: int, body: str = "", location: str = "") -> bytes:
    headers = f"Location: {location}\r\n" if location else ""
    return f"HTTP/1.1 {status} X\r\nContent-Length: {len(body)}\r\nConnection: close\r\n{headers}\r\n{body}".encode()


class WebNetwork:
    """An address and port without a site refuses connections, or drops them if the address is `silent`.

    No site speaks TLS, so a redirect to an open port 443 needs a URL like `http://NAME:443/`.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self.sites: dict[tuple[str, int], Site] = {}
        self.silent = set[str]()
        self.connections = list[tuple[str, int]]()  # also the refused ones
        self.requests = list[Request]()
        self._nursery = nursery

    async def connect(self, host: str, port: int, **_options: object) -> trio.SocketStream:
        self.connections.append((host, port))
        if host in self.silent:
            await trio.sleep_forever()
        if (host, port) not in self.sites:
            raise OSError(errno.ECONNREFUSED, "Connection refused")
        client, server = map(trio.SocketStream, trio.socket.socketpair())
        self._nursery.start_soon(self._serve, server, host, port)
        return client

    async def _serve(self, stream: trio.SocketStream, address: str, port: int) -> None:
        async with stream:
            request_line, *lines = (await stream.receive_some()).decode("latin-1").strip().split("\r\n")
            if request_line.startswith("GET "):
                headers = dict(line.split(": ", 1) for line in lines)
                self.requests.append(Request(address, port, request_line.split()[1], headers))
                with suppress(trio.BrokenResourceError):
                    await stream.send_all(self.sites[address, port](self.requests[-1]))


@asynccontextmanager
async def open_web_network() -> AsyncIterator[WebNetwork]:
    """Replace the network of the server's HTTP-01 requests. The server has a route to every address."""
    async with trio.open_nursery() as nursery:
        network = WebNetwork(nursery)
        with (
            mock.patch.object(trio, "open_tcp_stream", network.connect),
            mock.patch("acme_manager.server.http01.single_request.open_connection", network.connect),
            mock.patch("acme_manager.server.http01.ca_request._find_route_error", return_value=None),
        ):
            yield network
        nursery.cancel_scope.cancel()
