"""The hosts and the switch between them do what the tests of a cluster rely on."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.integration.cluster.echo import PORT, count_datagrams, open_echo_servers, round_trip
from tests.support.namespace_hosts import Network, open_hosts
from tests.support.network_location import THIS_MACHINE, Place
from tests.support.program import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.usefixtures("hosts_can_be_made")


async def test_hosts_reach_each_other_and_nothing_else_does(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, ["a", "b"]) as network, open_echo_servers(network):
        a, b = network.hosts
        await quick_round_trip(a, b)
        await quick_round_trip(network.services, a)
        with THIS_MACHINE.here(), pytest.raises(OSError):  # noqa: PT011 no route, or nobody there
            await talk(b)
        with a.here(), pytest.raises(OSError, match="failed"):
            await trio.open_tcp_stream("198.51.100.1", 80)


async def test_isolated_host_has_no_connectivity_until_healed(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, ["a", "b", "c"]) as network, open_echo_servers(network):
        a, b, c = network.hosts
        await network.cut_off(a)
        assert await count_received_datagrams(network, a, b) == 0
        assert await count_received_datagrams(network, b, a) == 0
        assert await count_received_datagrams(network, network.services, a) == 0
        assert await count_received_datagrams(network, b, c) == 20
        await quick_round_trip(a, a)
        await network.heal()
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):  # a's kernel asks for b's hardware address once a second
            while await count_received_datagrams(network, a, b) < 20:
                pass


async def test_a_one_way_cut_lets_the_other_way_through(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, ["a", "b"]) as network, open_echo_servers(network):
        a, b = network.hosts
        assert await count_received_datagrams(network, a, b) == 20  # and each knows the other's hardware address now
        await network.one_way(a, b)
        assert await count_received_datagrams(network, a, b) == 0
        assert await count_received_datagrams(network, b, a) == 20


async def test_loss_and_delay_match_the_settings(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, ["a", "b"]) as network, open_echo_servers(network):
        a, b = network.hosts
        await network.delay(0.1)
        assert await quick_round_trip(a, b, below=0.5, connects=False) >= 0.2
        await network.heal()
        await network.loss(0.3)
        assert 0.55 < await count_received_datagrams(network, a, b, 1000) / 1000 < 0.85
        await network.heal()
        assert await count_received_datagrams(network, a, b, 1000) == 1000


async def test_a_whole_megabyte_arrives_unharmed(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, ["a", "b"]) as network, open_echo_servers(network):
        a, b = network.hosts
        await network.loss(0.02)
        sent = bytes(range(256)) * 4096
        with a.here(), trio.fail_after(WAIT_TIMEOUT_SECONDS):
            assert await talk(b, sent) == sent


async def talk(to: Place, payload: bytes = b"hello") -> bytes:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with await trio.open_tcp_stream(to.address, PORT) as stream:
            answer = b""
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stream.send_all, payload)
                while len(answer) < len(payload):
                    answer += await stream.receive_some()
            return answer


async def quick_round_trip(source: Place, to: Place, *, below: float = 0.2, connects: bool = True) -> float:
    """Wait for a round trip that takes less than the given seconds. Any single one may be delayed by CPU load."""
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while (took := await round_trip(source, to, connects=connects)) >= below:
            pass
    return took


async def count_received_datagrams(network: Network, source: Place, to: Place, count: int = 20) -> int:
    """Send `count` datagrams, and return how many arrive."""
    with to.here():
        ear = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM)
    with source.here():
        mouth = trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM)
    arrived = 0
    with ear, mouth:
        await ear.bind((to.address, 0))
        for number in range(count):
            await mouth.sendto(b"%d" % number, ear.getsockname())
            if number % 50 == 49:  # more than that a socket may not hold
                await network.settle()
                arrived += await count_datagrams(ear)
        await network.settle()
        return arrived + await count_datagrams(ear)
