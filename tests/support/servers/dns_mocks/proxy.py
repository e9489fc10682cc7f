"""An HTTPS proxy that forwards nothing: a mock answers for its provider's hosts, and other hosts are refused."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.support import tls
from tests.support.faults import FaultProxy, converse
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS
from tests.support.servers.dns_mocks.base import DnsApiMock


@attrs.frozen
class MockProxy:
    """A running proxy. `environ` makes a server use and trust the proxy, and `refused` has the other targets."""

    environ: Mapping[str, str]
    refused: list[str] = attrs.field(factory=list)


@asynccontextmanager
async def serve_mock(mock: DnsApiMock, folder: Path) -> AsyncIterator[MockProxy]:
    """Serve a mock on loopback during the block. The certificate of the test CA is written to `folder`."""
    ca_file = folder / "dns-mock-ca.pem"
    tls.authority().cert_pem.write_to_path(ca_file)
    context = tls.server_context(*mock.hosts)
    listeners = await trio.open_tcp_listeners(0, host=LOOPBACK)
    url = f"http://{LOOPBACK}:{listeners[0].socket.getsockname()[1]}"
    proxy = MockProxy(
        {"https_proxy": url, "http_proxy": url, "no_proxy": f"{LOOPBACK},localhost", "SSL_CERT_FILE": str(ca_file)}
    )

    async def serve_tunnel(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError, trio.TooSlowError):
            target = await _receive_target(stream)
            if target.removesuffix(":443") not in mock.hosts:
                proxy.refused.append(target)
                await stream.send_all(b"HTTP/1.1 403 Forbidden\r\n\r\n")
                return
            await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            tunnel = trio.SSLStream(stream, context, server_side=True, https_compatible=True)
            await converse(FaultProxy(url=url), mock.answer, tunnel)

    async with run_in_background(partial(trio.serve_listeners, serve_tunnel, listeners)):
        yield proxy


async def _receive_target(stream: trio.SocketStream) -> str:
    head = b""
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async for chunk in stream:
            head += chunk
            if b"\r\n\r\n" in head:
                return head.split()[1].decode()
    raise trio.BrokenResourceError
