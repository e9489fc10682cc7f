"""`scripts/bench busy`: checks whether the leader keeps its lease while other programs saturate the CPU."""

from __future__ import annotations

import os
import sys
import tempfile
from functools import partial
from pathlib import Path

import trio

from acme_manager.util.concurrency import run_in_background
from tests.bench import machine
from tests.bench.figures import say, spread
from tests.parts.cluster import Cluster, open_cluster
from tests.parts.node import AS_ADMINISTRATOR

_PROGRAMS = 10
_SPIN = f"import os\nwhile os.getppid() == {os.getpid()}: pass"  # exits when this process exits, even if it is killed
_PROGRESS_INTERVAL_SECONDS = 60.0  # between two progress lines
_BODY = {"username": "bench", "scope": ["read"]}


async def bench_busy(seconds: int) -> None:
    """Print how often the leader changed while nothing happened to it, and how long writes took."""
    say(
        f"busy: three nodes, one OpenBao and {_PROGRAMS} programs that never wait, for {seconds} s; a write each second"
    )
    took = list[float]()
    failed = list[str]()
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        async with open_cluster(Path(name)) as cluster:
            before = _terms(cluster)
            spin = partial(trio.run_process, [sys.executable, "-c", _SPIN])
            async with run_in_background(*[spin] * _PROGRAMS, partial(_write, cluster, took, failed)):
                for passed in range(0, seconds, int(_PROGRESS_INTERVAL_SECONDS)):
                    await trio.sleep(min(_PROGRESS_INTERVAL_SECONDS, seconds - passed))
                    say(f"  {_terms(cluster) - before} changes of leader, load average {machine.load()}")
    say(f"  {len(took)} writes, seconds: {spread(took, 2)}; failed: {', '.join(failed) or 'none'}")


def _terms(cluster: Cluster) -> int:
    return sum(node.program.log().count('msg="leadership gained"') for node in cluster.nodes)


async def _write(cluster: Cluster, took: list[float], failed: list[str]) -> None:
    async with cluster.nodes[0].anonymous(**AS_ADMINISTRATOR) as client:
        while True:
            began = trio.current_time()
            response = await client.post("/api/v1/token", json=_BODY, timeout=60)
            if not response.is_success:
                failed.append(response.json()["type"])
            took.append(trio.current_time() - began)
            await trio.sleep(1)
