"""The PROXY protocol: what a proxy that passes connections on as they are says first, namely who the client is.

https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt, both versions.
"""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from typing import Any

import msgspec
import trio

BEGINNINGS = frozenset({b"P", b"\r"})  # its first byte; also that of POST, PUT and PATCH
_LINE, _LONGEST_LINE = b"PROXY ", 107
_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_FIXED = len(_SIGNATURE) + 4  # bytes up to the addresses
_PROXIED, _IPV4, _IPV6 = 0x21, 1, 2  # version 2 and the command; the upper half of the next byte


class Header(msgspec.Struct, frozen=True):
    """`client` is None if the proxy speaks for itself, as in its health checks."""

    length: int
    client: tuple[str, int] | None = None


async def introduce(stream: trio.SocketStream, header: Header) -> None:
    """Take the header from the stream, whose peer is the client from now on."""
    await stream.socket.recv(header.length)
    if header.client:
        stream.socket = _Introduced(stream.socket, header.client)  # type: ignore[assignment]


class _Introduced:
    """A socket whose peer is whom the proxy has named."""

    def __init__(self, socket: trio.socket.SocketType, client: tuple[str, int]) -> None:
        self._socket, self._client = socket, client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def getpeername(self) -> tuple[str, int]:
        return self._client


def read_header(start: bytes) -> Header | None:
    """Read the header at the start of a connection; None if there is none that is whole."""
    with suppress(ValueError, IndexError):
        if start.startswith(_LINE):
            return _read_line(start)
        if start.startswith(_SIGNATURE):
            return _read_binary(start)
    return None


def _read_line(start: bytes) -> Header:
    line = start[: start.index(b"\r\n", 0, _LONGEST_LINE)].decode("ascii")
    length, (_, family, *addresses) = len(line) + 2, line.split(" ")
    if family == "UNKNOWN":
        return Header(length)
    client, _, port, _ = addresses
    return Header(length, (str(ipaddress.ip_address(client)), int(port)))


def _read_binary(start: bytes) -> Header | None:
    command, family = start[len(_SIGNATURE)], start[len(_SIGNATURE) + 1] >> 4
    length = _FIXED + int.from_bytes(start[_FIXED - 2 : _FIXED], "big")
    if len(start) < length:
        return None
    size = {_IPV4: 4, _IPV6: 16}.get(family)
    if command != _PROXIED or size is None:
        return Header(length)
    addresses = start[_FIXED:length]
    port = int.from_bytes(addresses[2 * size : 2 * size + 2], "big")
    return Header(length, (str(ipaddress.ip_address(addresses[:size])), port))
