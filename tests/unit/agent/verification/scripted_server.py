"""A scripted TLS server for the agent's probes."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio
import trustme

from acme_manager.common.tls_probe.target import ProbeTarget

LOCALHOST = "127.0.0.1"
Script = Sequence[tuple[bytes, bytes]]  # pairs of expected input and reply


@pytest.fixture(autouse=True)
def long_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the probe timeout for busy machines."""
    monkeypatch.setattr("acme_manager.common.tls_probe.handshake.ATTEMPT_TIMEOUT_SECONDS", 60.0)


def context(*leaves: trustme.LeafCert) -> ssl.SSLContext:
    made = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    for certificate in leaves:
        certificate.configure_cert(made)
    return made


@asynccontextmanager
async def server(
    tls: ssl.SSLContext,
    script: Script = (),
    then: Script = (),
    done: trio.Event | None = None,
    host: str = LOCALHOST,
    port: int = 0,
) -> AsyncIterator[ProbeTarget]:
    """Run a server that follows one script before TLS and another after the handshake.

    Each line is sent in fragments.
    """

    async def speak(stream: trio.abc.Stream, script: Script) -> None:
        for awaited, answer in script:
            received = b""
            while not received.endswith(awaited):
                received += await stream.receive_some(1)
            size = 1 + len(answer) // 500
            for start in range(0, len(answer), size):
                await stream.send_all(answer[start : start + size])

    async def serve(stream: trio.SocketStream) -> None:
        try:
            await speak(stream, script)
            secure = trio.SSLStream(stream, tls, server_side=True, https_compatible=True)
            await secure.do_handshake()
            await speak(secure, then)
            if done is not None:
                done.set()
            await secure.receive_some()
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass

    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, serve, port, host=host))
        yield ProbeTarget(host=host, port=listener.socket.getsockname()[1])
        nursery.cancel_scope.cancel()
