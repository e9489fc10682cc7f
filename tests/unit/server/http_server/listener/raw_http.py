"""Writes and reads HTTP messages as bytes."""

from __future__ import annotations

from collections.abc import Mapping

import trio
import trio.testing

from tests.unit.server.api.socket_server import SOON

HEALTH = b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n"
SHORT_TIMEOUT_SECONDS = 0.3  # seconds; the limit under test


def build_request_head(path: str, headers: Mapping[str, str]) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"GET {path} HTTP/1.1\r\nHost: x\r\n{lines}\r\n".encode()


async def closed_by_server(stream: trio.SocketStream) -> bytes:
    """Return the bytes received until the server closes the connection; fail if it stays open."""
    received = b""
    with trio.fail_after(SOON):
        try:
            while data := await stream.receive_some(65536):
                received += data
        except trio.BrokenResourceError:
            pass
    return received


async def read_head(stream: trio.SocketStream) -> bytes:
    received = b""
    with trio.fail_after(SOON):
        while b"Server is healthy" not in received:
            data = await stream.receive_some(65536)
            assert data
            received += data
    return received
