"""Parses the PROXY protocol header, in which a TCP proxy sends the client's address at the start of a connection.

Both versions of https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt are supported.
"""

from __future__ import annotations

import ipaddress
from contextlib import suppress
from typing import Any

import msgspec
import trio

PROXY_HEADER_FIRST_BYTES = frozenset({b"P", b"\r"})  # POST, PUT and PATCH also begin with `P`
_V1_PREFIX = b"PROXY "
_MAX_V1_HEADER_BYTES = 107
_V2_SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V2_FIXED_BYTES = len(_V2_SIGNATURE) + 4  # before the addresses
# The byte with version 2 and the command PROXY, and the address families in the upper half of the next byte.
_V2_PROXY_COMMAND = 0x21
_FAMILY_IPV4 = 1
_FAMILY_IPV6 = 2


class ProxyProtocolHeader(msgspec.Struct, frozen=True):
    """A parsed PROXY header. `client` is None for the proxy's own connections, such as health checks."""

    length: int
    client: tuple[str, int] | None = None


async def consume_proxy_header(stream: trio.SocketStream, header: ProxyProtocolHeader) -> None:
    """Remove the header from the stream, and make the stream report the header's client as its peer."""
    await stream.socket.recv(header.length)
    if header.client:
        stream.socket = _SocketWithProxiedPeer(stream.socket, header.client)  # type: ignore[assignment]


class _SocketWithProxiedPeer:
    """A socket wrapper that reports the client from the PROXY header as its peer."""

    def __init__(self, socket: trio.socket.SocketType, client: tuple[str, int]) -> None:
        self._socket = socket
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    def getpeername(self) -> tuple[str, int]:
        return self._client


def parse_proxy_header(first_bytes: bytes) -> ProxyProtocolHeader | None:
    """Parse the header at the start of a connection. Return None if there is no complete header."""
    with suppress(ValueError, IndexError):
        if first_bytes.startswith(_V1_PREFIX):
            return _parse_v1_text_header(first_bytes)
        if first_bytes.startswith(_V2_SIGNATURE):
            return _parse_v2_binary_header(first_bytes)
    return None


def _parse_v1_text_header(first_bytes: bytes) -> ProxyProtocolHeader:
    line = first_bytes[: first_bytes.index(b"\r\n", 0, _MAX_V1_HEADER_BYTES)].decode("ascii")
    length = len(line) + 2
    (_, family, *addresses) = line.split(" ")
    if family == "UNKNOWN":
        return ProxyProtocolHeader(length)
    client, _, port, _ = addresses
    return ProxyProtocolHeader(length, (str(ipaddress.ip_address(client)), int(port)))


def _parse_v2_binary_header(first_bytes: bytes) -> ProxyProtocolHeader | None:
    command = first_bytes[len(_V2_SIGNATURE)]
    family = first_bytes[len(_V2_SIGNATURE) + 1] >> 4
    length = _V2_FIXED_BYTES + int.from_bytes(first_bytes[_V2_FIXED_BYTES - 2 : _V2_FIXED_BYTES], "big")
    if len(first_bytes) < length:
        return None
    address_bytes = {_FAMILY_IPV4: 4, _FAMILY_IPV6: 16}.get(family)
    if command != _V2_PROXY_COMMAND or address_bytes is None:
        return ProxyProtocolHeader(length)
    addresses = first_bytes[_V2_FIXED_BYTES:length]
    port = int.from_bytes(addresses[2 * address_bytes : 2 * address_bytes + 2], "big")
    return ProxyProtocolHeader(length, (str(ipaddress.ip_address(addresses[:address_bytes])), port))
