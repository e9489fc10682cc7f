"""Measures a single node at rest, with five certificates and embedded storage.

All versions idle at the same time, so that they have the same conditions.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import trio

from tests.bench.figures import say, table
from tests.bench.machine import cpu_of, load
from tests.bench.servers import Parts, names, open_parts
from tests.support.embedded_cluster import Embedded, open_embedded_cluster
from tests.support.program import new_folder
from tests.support.source_tree import SourceTree

TWO_QUIET_PERIODS_SECONDS = 490  # a run of less than one period may contain no heartbeat write
_CERTIFICATES = 5
_SETTLE_SECONDS = 70.0  # until the work that follows a start and an order is done


@asynccontextmanager
async def _run_node(folder: Path, parts: Parts, source: SourceTree) -> AsyncIterator[Embedded]:
    issuer = {"ca_dir_url": parts.ca.directory, "ca_bundle": str(parts.ca.ca_pem), "dns_challenge": "rfc2136"}
    async with open_embedded_cluster(
        new_folder(folder, "idle"), count=1, issuers={"pebble": issuer}, dns=parts.dns, command=source.server_command
    ) as cluster:
        (node,) = cluster.nodes
        await node.start()
        async with node.client(await node.new_token()) as client:
            for domain in names("idle", _CERTIFICATES):
                response = await client.post("/api/v1/certificate", json={"issuer": "pebble", "domain": domain})
                response.raise_for_status()
        yield cluster


def _count_written_bytes(pid: int) -> int:
    """Return the bytes that a process has sent to block devices. Writes to a tmpfs don't count."""
    return int(re.findall(r"(?m)^write_bytes: (\d+)$", Path(f"/proc/{pid}/io").read_text())[0])


def _read_usage(cluster: Embedded) -> dict[str, float]:
    (node,) = cluster.nodes
    openbao_pids = cluster.openbao(node)
    server_ms = 1000 * cpu_of(node.program.pid)
    openbao_ms = 1000 * sum(map(cpu_of, openbao_pids))
    return {
        "CPU time of the server, ms": server_ms,
        "CPU time of OpenBao, ms": openbao_ms,
        "CPU time in total, ms": server_ms + openbao_ms,
        "written to disk, kB": sum(map(_count_written_bytes, [node.program.pid, *openbao_pids])) / 1000,
    }


async def _count_storage_requests(cluster: Embedded) -> float:
    """Return the number of reads, writes and deletions of records. Listings and health checks have no counter."""
    async with cluster.nodes[0].anonymous() as client:
        metrics = (await client.get("/metrics")).raise_for_status().text
    return sum(map(float, re.findall(r"(?m)^acme_manager_vault_secret_operations_total\S* (\S+)$", metrics)))


async def bench_idle(seconds: int, sources: Sequence[SourceTree]) -> None:
    """Print what each version uses per minute, and the ratio of the first version to the second."""
    if seconds <= 0:
        say("idle: skipped, because --idle is not above 0")
        return
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        parts = await stack.enter_async_context(open_parts(folder))
        clusters = [await stack.enter_async_context(_run_node(folder, parts, source)) for source in sources]
        await trio.sleep(_SETTLE_SECONDS)
        request_counts = [await _count_storage_requests(cluster) for cluster in clusters]
        starts = [_read_usage(cluster) for cluster in clusters]
        await trio.sleep(seconds)
        usages = []
        for cluster, start, request_count in zip(clusters, starts, request_counts, strict=True):
            usage = {name: value - start[name] for name, value in _read_usage(cluster).items()}
            usage["storage requests for records"] = await _count_storage_requests(cluster) - request_count
            usages.append(usage)
    rows = [["per minute", *(source.name for source in sources), *("ratio" for _ in sources[1:])]]
    for name, value in usages[0].items():
        ratios = [f"{value / usage[name]:.2f}" if usage[name] else "-" for usage in usages[1:]]
        rows.append([name, *(f"{usage[name] * 60 / seconds:.0f}" for usage in usages), *ratios])
    say(f"A single node with {_CERTIFICATES} certificates, idle for {seconds} s; load average {load()}")
    say(table(rows))
