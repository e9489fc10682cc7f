"""`scripts/bench start`: the server's CPU time from the start of its process until its first write."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.bench.figures import ratio, say, spread, table
from tests.bench.machine import cpu_of
from tests.bench.servers import Parts, open_parts
from tests.support.node import node
from tests.support.servers.openbao import openbao
from tests.support.source_tree import SourceTree


async def bench_start(rounds: int, sources: Sequence[SourceTree]) -> None:
    """Start a single node of each source in turn, and print the CPU time until the node has created a token."""
    say(f"start: a single node with one issuer and empty storage, until its first write; {rounds} starts each")
    cpu_seconds: dict[str, list[float]] = {source.name: [] for source in sources}
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_parts(Path(folder)) as parts:
            for _ in range(rounds):
                for source in sources:
                    cpu_seconds[source.name].append(await _measure_start(Path(folder), parts, source))
    baseline = sources[-1].name
    rows = [(name, spread(times, 2), ratio(times, cpu_seconds[baseline], 2)) for name, times in cpu_seconds.items()]
    say(table([("", "CPU s", f"times {baseline}"), *rows]))


async def _measure_start(folder: Path, parts: Parts, source: SourceTree) -> float:
    issuer = {"ca_dir_url": parts.ca.directory, "ca_bundle": str(parts.ca.ca_pem), "dns_challenge": "rfc2136"}
    async with (
        openbao(folder) as bao,
        node(folder, bao=bao, issuers={"pebble": issuer}, dns=parts.dns, command=source.server_command) as server,
    ):
        return cpu_of(server.program.pid)  # `node` has created a token
