"""`scripts/bench planned-stops`: failed requests while the leader of embedded storage is stopped again and again."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import attrs
import httpx
import trio

from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.bench.servers import BenchFailed
from tests.support.cluster import stop_gracefully
from tests.support.embedded_cluster import Embedded, open_embedded_cluster
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.source_tree import SourceTree

_REJOIN_TIMEOUT_SECONDS = 180.0
_POLL_SECONDS = 0.2
_WRITE_PAUSE_SECONDS = 0.1
_BODY = {"username": "bench", "scope": ["read"]}


@attrs.define
class _Load:
    """One client for each node. Like a load balancer, a client sends no new request to a node that is stopping.

    No request is repeated.
    """

    stopped_node: Node | None = None
    is_finished: bool = False
    durations: list[float] = attrs.field(factory=list)
    failures: Counter[str] = attrs.field(factory=Counter)

    async def write_through(self, node: Node) -> None:
        """Create tokens until the load is finished."""
        async with node.anonymous(**AS_ADMINISTRATOR) as client:
            while not self.is_finished:
                if node is not self.stopped_node:
                    await self._write(client)
                await trio.sleep(_WRITE_PAUSE_SECONDS)

    async def _write(self, client: httpx.AsyncClient) -> None:
        started_at = trio.current_time()
        try:
            response = await client.post("/api/v1/token", json=_BODY)
        except httpx.TransportError as error:
            self.failures[repr(error)] += 1
        else:
            if not response.is_success:
                self.failures[f"{response.status_code} {response.json()['detail']}"] += 1
        self.durations.append(trio.current_time() - started_at)


async def bench_planned_stops(stops: int, sources: Sequence[SourceTree]) -> None:
    """Print the figures of each source tree. Raises BenchFailed."""
    say(f"planned-stops: three nodes with embedded storage; the storage leader is stopped {stops} times during writes")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    rows = [("", "requests", "failed", "seconds per request", "seconds until exit")]
    for source in sources:
        load = _Load()
        with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
            async with open_embedded_cluster(Path(name), command=source.server_command) as cluster:
                exit_times = await _stop_repeatedly(cluster, load, stops)
        for failure, count in load.failures.items():
            say(f"  {source.name}, {count} times: {failure}")
        counts = str(len(load.durations)), str(load.failures.total())
        rows.append((source.name, *counts, spread(load.durations, 2), spread(exit_times)))
    say(table(rows))
    say(f"  target: no failed request; load average after: {machine.load()}")


async def _stop_repeatedly(cluster: Embedded, load: _Load, stops: int) -> list[float]:
    """Return the seconds that each stop took."""
    for node in cluster.nodes:
        node.program.start()
    await cluster.until_whole()
    for node in cluster.nodes:
        await _wait_until_rejoined(node)
    exit_times = []
    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            nursery.start_soon(load.write_through, node)
        for _ in range(stops):
            leader = await cluster.wait_for_active_node()
            load.stopped_node = leader
            exit_times.append(await stop_gracefully(leader))
            leader.program.start()
            await _wait_until_rejoined(leader)
            load.stopped_node = None
        load.is_finished = True
    return exit_times


async def _wait_until_rejoined(node: Node) -> None:
    """Wait for the probe after which a rolling restart stops the next node."""
    await node.answering(ready=False)
    with trio.move_on_after(_REJOIN_TIMEOUT_SECONDS):
        async with node.anonymous() as client:
            while not (await client.get("/ready/rollout")).is_success:  # noqa: ASYNC110 observed from outside
                await trio.sleep(_POLL_SECONDS)
        return
    raise BenchFailed(f"{node.name} has not rejoined the cluster:\n{node.program.log()[-3000:]}")
