"""Measures a node's startup time and memory, when it loads from storage and when it loads from peers."""

from __future__ import annotations

import math
import re
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import httpx
import trio

from acme_manager.common.storage.keys import FENCE, INDEX_SNAPSHOT
from tests.bench.figures import ratio, say, spread, table
from tests.bench.machine import cpu_of
from tests.support.cluster import ring_flags
from tests.support.network_location import Place
from tests.support.node import Node, new_node
from tests.support.program import EVERYWHERE, free_ports
from tests.support.servers.openbao import CERTIFICATES, ENGINE, OpenBao, openbao
from tests.support.stored_certificates import fill, has_picture

_ISSUER = {"letsencrypt": {"ca_dir_url": "http://127.0.0.1:9/dir"}}  # unreachable on purpose: the CA is not measured
_STARTUP_TIMEOUT_SECONDS = 1200.0
_POLL_INTERVAL_SECONDS = 0.05  # each readiness probe makes the node check storage


async def bench_start(certificates: int, rounds: int) -> None:
    """Print the figures."""
    say(f"ring, start with {certificates} certificates in OpenBao, {rounds} rounds")
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        async with openbao(Path(name)) as bao:
            began = time.perf_counter()
            await fill(bao, certificates)
            say(f"  storage was filled in {time.perf_counter() - began:.1f} s")
            rows: list[tuple[str, ...]] = [("", "ready after s", "CPU s", "RSS MB", "peak MB")]
            seen = [await _one_round(Path(name), bao) for _ in range(rounds)]
            for number, who in enumerate(("an empty cluster's first node", "second node", "third, peers have all")):
                figures = [measurements[number] for measurements in seen]
                rows.append(
                    (who, *(spread([measurement[column] for measurement in figures], 2) for column in range(4)))
                )
            say(table(rows))


async def bench_cold_start(certificates: int, rounds: int) -> None:
    """Print a single node's start time with the given number of certificates, alternating with an empty node."""
    say(f"cold-start: the first node of a stopped cluster, {certificates} certificates, {rounds} rounds")
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        folder = Path(name)
        async with openbao(folder) as nothing, openbao(folder) as full:
            empty, node = (new_node(folder, bao=bao, issuers=_ISSUER) for bao in (nothing, full))
            await _measure_start(empty)
            await _measure_start(node)  # storage has to know that no older release leads
            for server in (empty, node):
                await server.start()
                server.token = await server.new_token("team-00")
                await server.program.stop()
            began = time.perf_counter()
            await fill(full, certificates)
            say(f"  storage was filled in {time.perf_counter() - began:.1f} s")
            without = await _measure_start(node, storage=full)
            seen = [(await _measure_start(empty), await _measure_start(node)) for _ in range(rounds)]
        header = ("", "ready after s", "CPU s", "peak MB", "an owner's list after s", "times an empty node's", "CPU")
        rows: list[tuple[str, ...]] = [header]
        bare, with_snapshot = ([measurements[number] for measurements in seen] for number in (0, 1))
        for label, samples in (
            ("empty", bare),
            ("with the index snapshot", with_snapshot),
            ("without the snapshot, one run", [without] * rounds),
        ):
            columns = [[sample[column] for sample in samples] for column in range(4)]
            ratios = [ratio(ours, [sample[column] for sample in bare]) for column, ours in enumerate(columns[:2])]
            rows.append((label, *(spread(values, 2) for values in columns), *ratios))
        say(table(rows))


async def _measure_start(node: Node, storage: OpenBao | None = None) -> tuple[float, float, float, float]:
    """Start a node, and stop it once storage has an index snapshot.

    Return the seconds and the CPU seconds until it was ready, peak MB, and the seconds until an owner had its list.
    """
    began = time.perf_counter()
    listed = math.nan

    async def ask() -> None:
        nonlocal listed
        async with node.client() as client:
            while math.isnan(listed):
                with suppress(httpx.TransportError):
                    if (await client.get("/api/v1/certificate/metadata")).is_success:
                        listed = time.perf_counter() - began
                await trio.sleep(_POLL_INTERVAL_SECONDS)

    node.program.start()
    async with trio.open_nursery() as nursery:
        if node.token:
            nursery.start_soon(ask)
        await ready(node)
        timing = time.perf_counter() - began, cpu_of(node.program.pid)
    while storage is not None and not await has_picture(storage):  # noqa: ASYNC110 polls storage
        await trio.sleep(1)
    await trio.sleep(2)  # the identity of storage is written after a moment
    _now, peak = memory_of(node.program.pid)
    await node.program.stop()
    return *timing, peak, listed


async def _one_round(folder: Path, bao: OpenBao) -> list[tuple[float, float, float, float]]:
    places = [Place(f"n{number}", f"127.0.0.{number}") for number in (1, 2, 3)]
    api_port, ring_port = free_ports(2, EVERYWHERE)
    nodes = []
    for place in places:
        with place.here():
            flags = ring_flags(place, ring_port, [peer for peer in places if peer is not place])
            nodes.append(new_node(folder, bao=bao, issuers=_ISSUER, flags=flags, port=api_port, name=place.name))
    try:
        times = []
        for node in nodes:
            began = time.perf_counter()
            node.program.start()
            with trio.fail_after(_STARTUP_TIMEOUT_SECONDS):
                await ready(node)
            times.append((time.perf_counter() - began, cpu_of(node.program.pid)))
        await trio.sleep(2)
        return [(*timing, *memory_of(node.program.pid)) for timing, node in zip(times, nodes, strict=True)]
    finally:
        for node in nodes:
            node.program.kill()
        with trio.move_on_after(5, shield=True):  # the next round starts without voters or an index snapshot
            for key in (FENCE.build_path(CERTIFICATES), f"{INDEX_SNAPSHOT.build_path(CERTIFICATES)}/head"):
                await bao.api("DELETE", f"{ENGINE}/metadata/{key}")


async def ready(node: Node, *, within: float = _STARTUP_TIMEOUT_SECONDS) -> None:
    """Wait until a node that has been started is ready."""
    async with node.anonymous() as client:  # reused, because creating a client takes longer than a probe

        async def answers() -> None:
            response = await client.get("/ready", timeout=5)
            if not response.is_success:
                await trio.sleep(_POLL_INTERVAL_SECONDS)
                raise ConnectionError(response.text)

        await node.program.ready(answers, within=within)


def memory_of(pid: int) -> tuple[float, float]:
    """MB of a process that are in memory now, and at most so far (proc(5), VmRSS and VmHWM)."""
    status = Path(f"/proc/{pid}/status").read_text()
    kilobytes_by_field = {
        field: int(kilobytes) for field, kilobytes in re.findall(r"^(VmRSS|VmHWM):\s+(\d+) kB", status, re.MULTILINE)
    }
    return kilobytes_by_field["VmRSS"] / 1024, kilobytes_by_field["VmHWM"] / 1024
