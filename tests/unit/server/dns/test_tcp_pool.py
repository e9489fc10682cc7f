from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

import attrs
import pytest
import trio

from acme_manager.server.dns.tcp_pool import DnsTcpConnectionPool, HostAndPort
from tests.support.program import WAIT_TIMEOUT_SECONDS


@attrs.define
class Echo:
    """An echo server that counts its connections, and closes each after `max_responses` responses."""

    place: HostAndPort
    max_queries: int = 100
    connections: int = 0
    open: int = 0


@pytest.fixture
async def echo() -> AsyncIterator[Echo]:
    async def serve(stream: trio.SocketStream) -> None:
        server.connections += 1
        server.open += 1
        async with stream:
            for _ in range(server.max_queries):
                if not (octets := await stream.receive_some()):
                    break
                await stream.send_all(octets)
        server.open -= 1

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        server = Echo(listeners[0].socket.getsockname()[:2])
        yield server
        nursery.cancel_scope.cancel()


async def send_echo_request(streams: DnsTcpConnectionPool, server: Echo) -> None:
    async def talk(stream: trio.SocketStream) -> None:
        await stream.send_all(b"?")
        if not (response := await stream.receive_some()):
            raise ConnectionResetError
        assert response == b"?"

    await streams.run_with_connection(server.place, talk)


async def until_closed(server: Echo) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while server.open:  # noqa: ASYNC110 the server notices it a moment later
            await trio.sleep(0.001)


async def test_connections_are_kept_until_the_last_order_has_ended(echo: Echo) -> None:
    streams = DnsTcpConnectionPool()
    with streams.keep_alive():
        with streams.keep_alive():
            await send_echo_request(streams, echo)
        await send_echo_request(streams, echo)
        assert (echo.connections, echo.open) == (1, 1)
    await until_closed(echo)
    await send_echo_request(streams, echo)
    await until_closed(echo)
    assert echo.connections == 2


async def test_a_connection_that_the_server_has_closed_is_not_used_again(echo: Echo) -> None:
    echo.max_queries = 1
    streams = DnsTcpConnectionPool()
    with streams.keep_alive():
        for _ in range(3):
            await send_echo_request(streams, echo)
            await until_closed(echo)
    assert echo.connections == 3


async def test_a_connection_is_closed_after_an_error(echo: Echo) -> None:
    streams = DnsTcpConnectionPool()
    with streams.keep_alive():
        with pytest.raises(KeyError):
            await streams.run_with_connection(echo.place, fail)
        await until_closed(echo)


async def fail(_stream: trio.SocketStream) -> None:
    raise KeyError


async def test_a_connection_that_the_server_closes_as_it_is_used_is_replaced(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    echo.max_queries = 1
    streams = DnsTcpConnectionPool()
    with streams.keep_alive():
        await send_echo_request(streams, echo)
        await until_closed(echo)
        monkeypatch.setattr("trio.socket.SocketType.is_readable", lambda _: False)  # the close has not arrived yet
        await send_echo_request(streams, echo)
    assert echo.connections == 2


async def test_idle_connections_are_closed_during_keep_alive(echo: Echo) -> None:
    streams = DnsTcpConnectionPool()
    with streams.keep_alive():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_echo_request, streams, echo)
            nursery.start_soon(send_echo_request, streams, echo)
        assert echo.open == 2
        idle = streams._idle_streams[echo.place]
        idle[0] = (0.0, idle[0][1])  # it has been idle for too long
        await send_echo_request(streams, echo)
        assert len(idle) == 1
