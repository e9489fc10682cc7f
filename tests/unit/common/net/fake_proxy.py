"""A fake HTTP proxy."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial

import attrs
import httpx
import pytest
import trio

from acme_manager.common.net.proxy_config import ProxyUnusable
from acme_manager.common.net.tls import create_client_tls_context
from acme_manager.common.net.transport import ProxyAwareHttpTransport

AUTH_REQUIRED = "407 Proxy Authentication Required"


@attrs.define
class FakeProxy:
    """A proxy that answers every request with the same status."""

    port: int = 0
    status: str = AUTH_REQUIRED
    heads: list[bytes] = attrs.field(factory=list)

    def variable(self, user: str = "svc-acme:expired@", scheme: str = "http") -> Mapping[str, str]:
        return dict.fromkeys(("HTTPS_PROXY", "http_proxy"), f"{scheme}://{user}localhost:{self.port}")

    @property
    def passwords(self) -> int:
        return sum(b"Proxy-Authorization: Basic" in head for head in self.heads)


@asynccontextmanager
async def fake_proxy(status: str = AUTH_REQUIRED, tls: ssl.SSLContext | None = None) -> AsyncIterator[FakeProxy]:
    async def serve(stream: trio.abc.Stream) -> None:
        if tls is not None:
            stream = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
        async with stream:
            with trio.move_on_after(20):
                try:
                    proxy.heads.append(bytes(await stream.receive_some(65536)))
                    await stream.send_all(f"HTTP/1.1 {proxy.status}\r\nContent-Length: 0\r\n\r\n".encode())
                except trio.BrokenResourceError:  # the client does not trust it
                    pass

    proxy = FakeProxy(status=status)
    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        proxy.port = listeners[0].socket.getsockname()[1]
        yield proxy
        nursery.cancel_scope.cancel()


async def proxy_error_for(
    environ: Mapping[str, str], url: str = "https://ca.example/dir", tls: ssl.SSLContext | None = None
) -> str:
    """Request the URL and return the proxy error. Each call has its own transport, as the server's components do."""
    transport = ProxyAwareHttpTransport(tls or create_client_tls_context(), environ, max_connections=2, idle_timeout=5)
    with pytest.raises(httpx.ProxyError) as caught:
        async with httpx.AsyncClient(transport=transport) as client:
            await client.get(url)
    message = str(caught.value)
    assert "expired" not in message
    return ("final: " if isinstance(caught.value, ProxyUnusable) else "passing: ") + message
