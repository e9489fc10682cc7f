"""Echo servers and clients that check the network between test hosts."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.support.namespace_hosts import Network
from tests.support.network_location import Place
from tests.support.program import WAIT_TIMEOUT_SECONDS

PORT = 7


@asynccontextmanager
async def open_echo_servers(network: Network) -> AsyncIterator[None]:
    """Send back what comes over TCP, at every host."""
    async with run_in_background() as nursery:
        for host in network.everybody:
            with host.here():
                listeners = await trio.open_tcp_listeners(PORT, host=host.address)
                nursery.start_soon(trio.serve_listeners, _echo, listeners)
        yield


async def _echo(stream: trio.SocketStream) -> None:
    async with stream:
        async for data in stream:
            await stream.send_all(data)


async def round_trip(source: Place, to: Place, *, connects: bool = True) -> float:
    """Seconds until an answer is there, with or without the time to connect."""
    with source.here(), trio.fail_after(WAIT_TIMEOUT_SECONDS):
        began = trio.current_time()
        async with await trio.open_tcp_stream(to.address, PORT) as stream:
            if not connects:
                began = trio.current_time()
            await stream.send_all(b"x")
            await stream.receive_some()
            return trio.current_time() - began


async def count_datagrams(ear: trio.socket.SocketType) -> int:
    """Return the number of datagrams that arrive until the socket is idle."""
    arrived = 0
    while True:
        with trio.move_on_after(0.1) as silence:
            await ear.recv(100)
        if silence.cancelled_caught:
            return arrived
        arrived += 1
