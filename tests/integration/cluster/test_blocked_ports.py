"""A blocked port drops the packets of one host and port, and nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.integration.cluster.echo import PORT, count_datagrams, open_echo_servers, round_trip
from tests.support.namespace_hosts import Network, open_hosts
from tests.support.network_location import Place

pytestmark = pytest.mark.usefixtures("hosts_can_be_made")


async def test_blocked_port_drops_tcp_and_udp_in_both_directions_until_healed(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, ["a", "b", "c"]) as network, open_echo_servers(network):
        a, b, c = network.hosts
        with b.here():
            connection = await trio.open_tcp_stream(a.address, PORT)
        network.block_port(a, PORT)
        async with connection:
            await connection.send_all(b"x")
            with pytest.raises(trio.TooSlowError), trio.fail_after(0.5):
                await connection.receive_some()
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.5):
            await round_trip(a, b)
        assert not await datagram_arrives(network, a, b, PORT)
        assert not await datagram_arrives(network, b, a, PORT)

        assert await datagram_arrives(network, a, b, PORT + 1)
        await round_trip(b, c)
        await round_trip(a, a)
        network.block_port(b, PORT)
        await network.heal()
        await round_trip(b, a)


async def datagram_arrives(network: Network, source: Place, destination: Place, port: int) -> bool:
    with destination.here():
        receiver = trio.socket.socket(type=trio.socket.SOCK_DGRAM)
    with source.here():
        sender = trio.socket.socket(type=trio.socket.SOCK_DGRAM)
    with receiver, sender:
        await receiver.bind((destination.address, port))
        await sender.sendto(b"x", (destination.address, port))
        await network.settle()
        return await count_datagrams(receiver) == 1
