"""Parses the PROXY protocol header, in which a TCP proxy sends the client's address at the start of a connection.

Both versions of https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt are supported.
"""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from typing import Any

import msgspec
import trio

BEGINNINGS = frozenset({b"P", b"\r"})  # POST, PUT and PATCH also begin with `P`
_LINE = b"PROXY "
_LONGEST_LINE = 107
_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_FIXED = len(_SIGNATURE) + 4  # before the addresses
# The byte with version 2 and the command PROXY, and the address families in the upper half of the next byte.
_PROXIED = 0x21
_IPV4 = 1
_IPV6 = 2


class Header(msgspec.Struct, frozen=True):
    """A parsed PROXY header. `client` is None for the proxy's own connections, such as health checks."""

    length: int
    client: tuple[str, int] | None = None


async def introduce(stream: trio.SocketStream, header: Header) -> None:
    """Remove the header from the stream, and make the stream report the header's client as its peer."""
    await stream.socket.recv(header.length)
    if header.client:
        stream.socket = _Introduced(stream.socket, header.client)  # type: ignore[assignment]


class _Introduced:
    """A socket wrapper that reports the client from the PROXY header as its peer."""

    def __init__(self, socket: trio.socket.SocketType, client: tuple[str, int]) -> None:
        self._socket = socket
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def getpeername(self) -> tuple[str, int]:
        return self._client


def read_header(start: bytes) -> Header | None:
    """Parse the header at the start of a connection. Return None if there is no complete header."""
    with suppress(ValueError, IndexError):
        if start.startswith(_LINE):
            return _read_line(start)
        if start.startswith(_SIGNATURE):
            return _read_binary(start)
    return None


def _read_line(start: bytes) -> Header:
    line = start[: start.index(b"\r\n", 0, _LONGEST_LINE)].decode("ascii")
    length = len(line) + 2
    (_, family, *addresses) = line.split(" ")
    if family == "UNKNOWN":
        return Header(length)
    client, _, port, _ = addresses
    return Header(length, (str(ipaddress.ip_address(client)), int(port)))


def _read_binary(start: bytes) -> Header | None:
    command = start[len(_SIGNATURE)]
    family = start[len(_SIGNATURE) + 1] >> 4
    length = _FIXED + int.from_bytes(start[_FIXED - 2 : _FIXED], "big")
    if len(start) < length:
        return None
    address_bytes = {_IPV4: 4, _IPV6: 16}.get(family)
    if command != _PROXIED or address_bytes is None:
        return Header(length)
    addresses = start[_FIXED:length]
    port = int.from_bytes(addresses[2 * address_bytes : 2 * address_bytes + 2], "big")
    return Header(length, (str(ipaddress.ip_address(addresses[:address_bytes])), port))
