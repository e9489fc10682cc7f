"""A node with thousands of connections must keep its event loop responsive enough to renew the leader's lease."""

from __future__ import annotations

import gc
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import trio
import trio.testing
from quart import Response
from quart_trio import QuartTrio

from acme_manager.common.config.model import Flags
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.server.http_server.app import ShieldedResponseConnection
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from tests.support.loop_iterations import count_loop_iterations
from tests.support.tls import server_files
from tests.unit.server.api.socket_server import SOON, serving

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"


def create_app() -> QuartTrio:
    app = QuartTrio(__name__, static_folder=None)
    app.asgi_http_class = ShieldedResponseConnection
    return app


@pytest.mark.exhaustive
async def test_simultaneous_requests_are_spread_over_event_loop_iterations() -> None:
    requests_by_iteration = Counter[int]()
    app = create_app()

    @app.get("/")
    async def respond() -> str:
        requests_by_iteration[iterations.count] += 1
        return ""

    with count_loop_iterations() as iterations, trio.fail_after(SOON):
        async with serving(app) as server:
            streams = [await server.connect() for _ in range(40)]
            await trio.testing.wait_all_tasks_blocked()
            async with trio.open_nursery() as nursery:
                for stream in streams:
                    nursery.start_soon(stream.send_all, REQUEST)
            for stream in streams:
                assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
    assert max(requests_by_iteration.values()) <= 16


@pytest.fixture
def without_garbage_collection() -> Iterator[None]:
    gc.freeze()  # so that `gc.get_objects` returns only the objects of the test
    gc.disable()
    yield
    gc.enable()


@pytest.mark.exhaustive
@pytest.mark.usefixtures("without_garbage_collection")
@pytest.mark.parametrize("ending", ["after a response", "during a request", "during the handshake"])
async def test_closed_connection_is_freed_without_garbage_collection(ending: str, tmp_path: Path) -> None:
    files = server_files(tmp_path)
    flags = Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key))
    request_started = trio.Event()
    app = create_app()

    @app.get("/")
    async def respond() -> str:
        request_started.set()
        if ending == "during a request":
            await trio.sleep_forever()
        return ""

    with trio.fail_after(SOON):
        async with serving(app, flags, ConnectionTimeouts(drain=SOON)) as server:
            stream = await server.connect()
            if ending == "during the handshake":
                await stream.send_all(build_client_hello())
                await stream.receive_some()
            else:
                client = trio.SSLStream(stream, create_unverified_tls_context())
                await client.send_all(REQUEST)
                await request_started.wait()
                if ending == "after a response":
                    await client.receive_some()
    remaining = gc.get_objects()
    assert not [item for item in remaining if type(item) is ssl.SSLObject and item.server_side]
    names = {type(item).__name__ for item in remaining}
    assert not names & {"HttpServerConnection", "H11Protocol", "HTTPStream", "TrioRequest"}


@pytest.mark.usefixtures("without_garbage_collection")
async def test_open_stream_does_not_keep_its_request() -> None:
    app = create_app()

    async def generate_events() -> AsyncIterator[bytes]:
        yield b"event"
        await trio.sleep_forever()

    @app.get("/")
    async def respond() -> Response:
        response = Response(generate_events(), headers={"X-Accel-Buffering": "no"})
        response.timeout = SOON
        return response

    with trio.fail_after(SOON):
        async with serving(app) as server, await server.connect() as stream:
            await stream.send_all(REQUEST)
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")
            assert "TrioRequest" not in {type(item).__name__ for item in gc.get_objects()}


def build_client_hello() -> bytes:
    outgoing = ssl.MemoryBIO()
    client = create_unverified_tls_context().wrap_bio(ssl.MemoryBIO(), outgoing)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()
