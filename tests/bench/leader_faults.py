"""`scripts/bench busy`, `stalls` and `crashes`: faults of a leader with embedded storage, under steady writes."""

from __future__ import annotations

import os
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import httpx
import trio

from acme_manager.common.config.flags import DEFAULT_LEADER_LEASE_SECONDS
from acme_manager.common.util.concurrency import run_in_background
from tests.bench import machine
from tests.bench.figures import say, spread
from tests.support.cluster import leader_told_by
from tests.support.embedded_cluster import Embedded, open_embedded_cluster
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.source_tree import SourceTree

_PROGRAMS = 10
_SPIN = f"import os\nwhile os.getppid() == {os.getpid()}: pass"  # exits when this process exits, even if it is killed
_STALL_SECONDS = 3.0
_WRITE_INTERVAL_SECONDS = 0.5
_TIMEOUT_SECONDS = 60.0
_POLL_SECONDS = 0.1
_BODY = {"username": "bench", "scope": ["read"]}

_Fault = Callable[[Embedded, Node], Awaitable[None]]


async def bench_busy(seconds: int, sources: Sequence[SourceTree]) -> None:
    """Print how often the leader changes while other programs saturate the CPU."""

    async def saturate(_cluster: Embedded, _leader: Node) -> None:
        spin = partial(trio.run_process, [sys.executable, "-c", _SPIN])
        async with run_in_background(*[spin] * _PROGRAMS):
            await trio.sleep(seconds)

    await _compare(f"busy: {_PROGRAMS} programs saturate the CPU for {seconds} s", saturate, 1, sources)


async def bench_stalls(rounds: int, sources: Sequence[SourceTree]) -> None:
    """Print how often SIGSTOP of the leader's server process changes the leader."""

    async def stall(_cluster: Embedded, leader: Node) -> None:
        leader.program.freeze()
        await trio.sleep(_STALL_SECONDS)
        leader.program.thaw()
        await trio.sleep(_STALL_SECONDS)

    await _compare(f"stalls: the leader stands still {rounds} times for {_STALL_SECONDS:g} s", stall, rounds, sources)


async def bench_crashes(rounds: int, sources: Sequence[SourceTree]) -> None:
    """Print how many writes fail, and how long writes are held, when the leader is killed with its storage."""

    async def crash(cluster: Embedded, leader: Node) -> None:
        cluster.power_off(leader)
        await _wait_for_leader(cluster)

    await _compare(f"crashes: the leader is killed {rounds} times", crash, rounds, sources)


async def _compare(title: str, fault: _Fault, rounds: int, sources: Sequence[SourceTree]) -> None:
    say(f"{title}; three nodes with embedded storage, a write through a follower every {_WRITE_INTERVAL_SECONDS:g} s")
    for source in sources:
        with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
            async with open_embedded_cluster(Path(name), command=source.server_command) as cluster:
                say(f"  {source.name}: {await _measure(cluster, fault, rounds)}; load average {machine.load()}")


async def _measure(cluster: Embedded, fault: _Fault, rounds: int) -> str:
    outcomes = Counter[str]()
    slowest_writes = []
    leader_changes = 0
    for _ in range(rounds):
        await _start_stopped_nodes(cluster)
        leader = await wait_for_whole_cluster(cluster)
        terms_before = _count_terms(cluster)
        slowest_writes.append(await _write_during_fault(cluster, leader, fault, outcomes))
        await _wait_for_leader(cluster)
        leader_changes += _count_terms(cluster) - terms_before
    failures = {outcome: count for outcome, count in outcomes.items() if outcome != "ok"}
    return (
        f"{leader_changes} leader changes; {outcomes.total()} writes, failed: {failures or 'none'}; "
        f"slowest write of each round, seconds: {spread(slowest_writes, 2)}"
    )


async def _start_stopped_nodes(cluster: Embedded) -> None:
    """Start the nodes, wait until their votes count, and then until a random phase of the lease renewals."""
    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            if not node.program.alive:
                node.program.start()
                nursery.start_soon(node.answering)
    await trio.sleep(DEFAULT_LEADER_LEASE_SECONDS + random.Random().random())


async def _write_during_fault(cluster: Embedded, leader: Node, fault: _Fault, outcomes: Counter[str]) -> float:
    """Count the outcomes of the writes that start during the fault, and return the seconds of the slowest write."""
    durations = []

    async def write() -> None:
        started_at = trio.current_time()
        try:
            response = await client.post("/api/v1/token", json=_BODY, timeout=_TIMEOUT_SECONDS)
            outcomes["ok" if response.is_success else response.json()["type"]] += 1
        except httpx.TransportError as error:
            outcomes[type(error).__name__] += 1
        durations.append(trio.current_time() - started_at)

    async def start_writes() -> None:
        while True:
            writes.start_soon(write)
            await trio.sleep(_WRITE_INTERVAL_SECONDS)

    follower = next(node for node in cluster.nodes if node is not leader)
    async with follower.anonymous(**AS_ADMINISTRATOR) as client, trio.open_nursery() as writes:
        await write()  # opens the follower's connection to the leader
        async with run_in_background(start_writes):
            await fault(cluster, leader)
    return max(durations)


async def wait_for_whole_cluster(cluster: Embedded) -> Node:
    """Wait until all nodes reach storage and agree on the leader, and return the leader."""
    await cluster.until_whole()
    return await _wait_for_leader(cluster)


async def _wait_for_leader(cluster: Embedded) -> Node:
    running = [node for node in cluster.nodes if node.program.alive]
    with trio.fail_after(_TIMEOUT_SECONDS):
        while True:
            reported_leaders = {await leader_told_by(node) for node in running}
            for node in running:
                if reported_leaders == {node.name}:
                    return node
            await trio.sleep(_POLL_SECONDS)


def _count_terms(cluster: Embedded) -> int:
    return sum(node.program.log().count('msg="leadership gained"') for node in cluster.nodes)
