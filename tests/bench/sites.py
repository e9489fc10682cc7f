"""`scripts/bench sites`: writes of a cluster whose nodes are far from each other, also while it loses its leader."""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

import httpx
import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.bench.leader_faults import wait_for_whole_cluster
from tests.bench.servers import BenchFailed
from tests.support.embedded_cluster import Embedded, open_embedded_cluster
from tests.support.namespace_hosts import Network, open_hosts, why_no_hosts
from tests.support.node import AS_ADMINISTRATOR, Node

_ROUND_TRIPS = (0.08, 0.2)  # seconds
_WRITES = 20
_TIMEOUT_SECONDS = 60.0
_CALM = 5.0  # before and after a failure
_PAUSE = 0.05  # between two writes
_BODY = {"username": "bench", "scope": ["read"]}


async def bench_sites(rounds: int) -> None:
    """Print the figures for two distances. Raises BenchFailed."""
    if reason := why_no_hosts():
        raise BenchFailed(reason)
    say(f"sites: three nodes with embedded storage; the leader is killed and cut off {rounds} times")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    rows = [("round trip", "write at the leader's site", "elsewhere", "outage after a kill", "after a partition")]
    for round_trip in _ROUND_TRIPS:
        with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
            async with (
                open_hosts(Path(name), ["n1", "n2", "n3"]) as network,
                open_embedded_cluster(Path(name), network=network) as cluster,
            ):
                await network.delay(round_trip / 2)
                rows.append((f"{round_trip * 1000:.0f} ms", *await _measure(cluster, network, rounds, round_trip)))
    say(table(rows))
    say(f"  seconds; load average after: {machine.load()}")


async def _measure(cluster: Embedded, network: Network, rounds: int, round_trip: float) -> list[str]:
    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            node.program.start()
            nursery.start_soon(node.answering)
    leader = await wait_for_whole_cluster(cluster)
    other = next(node for node in cluster.nodes if node is not leader)
    near, far = [await _write_times(node) for node in (leader, other)]
    kills = []
    cuts = []
    for _ in range(rounds):
        leader = await wait_for_whole_cluster(cluster)
        kills.append(await _measure_write_outage(cluster, leader, partial(_kill, cluster)))
        leader.program.start()
        await leader.answering()
        leader = await wait_for_whole_cluster(cluster)
        cuts.append(await _measure_write_outage(cluster, leader, lambda node: network.cut_off(node.program.place)))
        await network.heal()
        await network.delay(round_trip / 2)
    return [f"{statistics.median(near):.2f}", f"{statistics.median(far):.2f}", spread(kills), spread(cuts)]


async def _kill(cluster: Embedded, node: Node) -> None:
    cluster.power_off(node)


async def _write_times(node: Node) -> list[float]:
    times = []
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        for _ in range(_WRITES):
            began = trio.current_time()
            (await client.post("/api/v1/token", json=_BODY)).raise_for_status()
            times.append(trio.current_time() - began)
    return times


async def _measure_write_outage(cluster: Embedded, leader: Node, fail: Callable[[Node], Awaitable[None]]) -> float:
    """Measure how long writes fail at another site when the leader fails."""
    written = [trio.current_time()]
    entry_node = next(node for node in cluster.nodes if node is not leader)

    async def keep_writing() -> None:
        async with entry_node.anonymous(**AS_ADMINISTRATOR) as client:
            while True:
                try:
                    if (await client.post("/api/v1/token", json=_BODY)).is_success:
                        written.append(trio.current_time())
                except httpx.TransportError:
                    pass
                await trio.sleep(_PAUSE)

    async with run_in_background(keep_writing):
        await trio.sleep(_CALM)
        failed = trio.current_time()
        await fail(leader)
        with trio.fail_after(_TIMEOUT_SECONDS):
            while written[-1] < failed + _CALM:  # noqa: ASYNC110 what is awaited is a time without writes
                await trio.sleep(_PAUSE)
        await trio.sleep(_CALM)
    return max(after - before for before, after in pairwise(written))
