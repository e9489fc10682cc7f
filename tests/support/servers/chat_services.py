"""Simulates chat and incident services with a loopback proxy that terminates TLS."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.support import tls
from tests.support.faults import Answering, FaultProxy, converse
from tests.support.program import LOOPBACK


@asynccontextmanager
async def services(folder: Path, answer: Answering) -> AsyncIterator[Mapping[str, str]]:
    """Respond to requests for any host. Yields an environment that routes all requests to this proxy."""

    async def take(stream: trio.SocketStream) -> None:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += await stream.receive_some(1)
        host = head.split()[1].partition(b":")[0].decode()
        await stream.send_all(b"HTTP/1.1 200 ok\r\n\r\n")
        context = tls.server_context(host)
        await converse(FaultProxy(url=""), answer, trio.SSLStream(stream, context, server_side=True))

    (listener,) = await trio.open_tcp_listeners(0, host=LOOPBACK)
    at = "http://{}:{}".format(*listener.socket.getsockname())
    roots = tls.server_files(folder).ca
    async with run_in_background(partial(trio.serve_listeners, take, [listener])):
        yield {"http_proxy": at, "https_proxy": at, "REQUESTS_CA_BUNDLE": str(roots)}
