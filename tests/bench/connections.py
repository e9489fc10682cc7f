"""Measures three nodes with 10,000 idle agents: memory, CPU time, and the reconnects after a follower's restart.

The agents are simulated (simulated_agents.py). They belong to five owners, because a node accepts 2,800 waiting agents
for each owner, and share 50 certificates and tokens. Their last reports are in storage before the nodes start.
These reports are an hour old, so the leader replicates each new report, as it does for a real idle agent.
The reports have the mark `keeps_stream`, which the leader would otherwise store for each host during the measurement.
"""

from __future__ import annotations

import math
import operator
import re
import resource
import runpy
import ssl
import statistics
import tempfile
import uuid
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import attrs
import trio
from msgspec.structs import replace

from acme_manager.agent.server.connection import PreferredServerSelector
from acme_manager.common.storage import keys
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import (
    Scope,
    Token,
    decode_bearer_token,
    encode_bearer_token,
    generate_token_secret,
    hash_secret,
    token_to_storage_record,
)
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, encode_quoted_text
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.hosts.event_stream import HEARTBEAT_INTERVAL_SECONDS
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import HostReport, encode_host_report
from tests.bench.figures import say, table
from tests.bench.machine import cpu_of, load
from tests.bench.ring_start import memory_of, ready
from tests.bench.servers import BenchFailed
from tests.bench.simulated_agents import Fleet, SimulatedAgent, build_report, connect
from tests.support.cluster import ZONE, Cluster, open_cluster
from tests.support.managed_host import ISSUER
from tests.support.node import Node
from tests.support.servers.openbao import CERTIFICATES, ENGINE, TOKENS, OpenBao
from tests.support.source_tree import SourceTree
from tests.support.stored_certificates import Record, StoredCertificates, record_of, store
from tests.support.tls import self_signed

_CERTIFICATES = 50
_OWNERS = 5
_RAMP_UP_SECONDS_PER_AGENT = 0.005
_MAX_RAMP_UP_SECONDS = 240.0  # a node allows polls of up to 300 seconds
_MAX_CONCURRENT_WRITES = 16
_BASELINE_SAMPLES = 5
_BASELINE_SAMPLE_SECONDS = 4.0
_PROGRESS_INTERVAL_SECONDS = 2.0
_MEASURED_SECONDS = 2 * HEARTBEAT_INTERVAL_SECONDS  # whole cycles of heartbeats and of long polls
_PROBE_INTERVAL_SECONDS = 0.25
_PROBE_TIMEOUT_SECONDS = 10.0
_RECONNECT_TIMEOUT_SECONDS = 180.0
_TIMEOUT_SECONDS = 1800.0  # generous for a busy machine
_BASELINE_CPU = "CPU without agents, % of a core"
_IDLE_CPU = "CPU with agents, % of a core"
_ADDED_CPU = "CPU above a node without agents, % of a core"
_IDLE_MEMORY = "memory with agents, MB"
_RECONNECT_TIME = "time until all agents are back, s"

_Figures = dict[str, list[float]]  # for the leader and the two followers, or a single value for the cluster


async def _store_tokens(bao: OpenBao, certificates: Sequence[Certificate]) -> list[str]:
    """Store a token that may read each certificate, and return the bearer values."""
    secret = generate_token_secret()
    tokens = [
        Token(
            id=str(uuid.uuid4()),
            token_hash=hash_secret(secret),
            username=certificate.owner,
            scope=(Scope.READ,),
            domains=(certificate.domain,),
            limits_reading=True,
        )
        for certificate in certificates
    ]
    records = [(f"{TOKENS}/{token.username}/{token.id}", token_to_storage_record(token)) for token in tokens]
    await store(bao, range(len(records)), records.__getitem__)
    return [encode_bearer_token(token.id, secret) for token in tokens]


def _load_selector_class(source: SourceTree) -> type[PreferredServerSelector]:
    """Return the class with which a source's agent chooses a node, so that simulated agents fail over alike."""
    path = source.folder / "acme_manager/agent/server/connection.py"
    if not path.exists():
        say(f"{source.name} lacks {path.name}, so its agents fail over like the agents of this checkout")
        return PreferredServerSelector
    return runpy.run_path(str(path))[PreferredServerSelector.__name__]


def _build_host_record(certificates: Sequence[Certificate], tokens: Sequence[str], number: int) -> Record:
    certificate = certificates[number % len(certificates)]
    token_id, _ = decode_bearer_token(tokens[number % len(tokens)])
    report = build_report(number, certificate)
    reported_at = to_unix_milliseconds(SystemClock().now() - timedelta(hours=1))
    host = HostReport(
        owner=certificate.owner, report=report, at=reported_at, size=0, senders=(token_id,), keeps_stream=True
    )
    path = keys.HOST.build_path(CERTIFICATES, host.owner, report.host)
    return path, {"owner": RECORD_OWNER, "last": encode_host_report(host).decode()}


async def _store_reports(
    bao: OpenBao, tls: ssl.SSLContext, certificates: Sequence[Certificate], tokens: Sequence[str], count: int
) -> None:
    """Write each host's report to storage. `Connection` needs a fraction of the CPU time that httpx needs."""

    async def store_share(first: int) -> None:
        async with connect(bao.url, tls, bao.root_token, f"/v1/{ENGINE}/data/") as connection:
            for number in range(first, count, _MAX_CONCURRENT_WRITES):
                path, record = _build_host_record(certificates, tokens, number)
                await connection.request("POST", path, {"data": record})

    async with trio.open_nursery() as nursery:
        for first in range(_MAX_CONCURRENT_WRITES):
            nursery.start_soon(store_share, first)


def _build_stored_certificate(stock: StoredCertificates, number: int) -> StoredCertificate:
    secret = stock.secret(number)
    now = SystemClock().now()
    certificate = replace(
        secret.certificate,
        owner=f"team{number % _OWNERS}",
        issuer=ISSUER,
        quoted_csr=encode_quoted_text(""),
        domain=f"site{number}.{ZONE}",
        expires=format_go_time(now + timedelta(days=80)),
        renewal_date=format_go_time(now + timedelta(days=50)),
    )
    return attrs.evolve(secret, certificate=certificate)


async def _wait_until_hosts_are_loaded(node: Node, count: int) -> None:
    async with node.anonymous() as client:
        while True:
            metrics = await client.get("/metrics?certificates=due", timeout=_TIMEOUT_SECONDS)
            host_counts = re.findall(r"(?m)^acme_manager_hosts_reporting\S* (\d+)$", metrics.text)
            if sum(map(int, host_counts)) == count:
                return
            await trio.sleep(_PROGRESS_INTERVAL_SECONDS)


async def _measure_cpu_percent(nodes: Sequence[Node], seconds: float) -> list[float]:
    before = [cpu_of(node.program.pid) for node in nodes]
    started = trio.current_time()
    await trio.sleep(seconds)
    elapsed = trio.current_time() - started
    return [100 * (cpu_of(node.program.pid) - used) / elapsed for node, used in zip(nodes, before, strict=True)]


async def _measure_baseline_cpu_percent(nodes: Sequence[Node]) -> list[float]:
    """Return each node's median CPU use, which leaves out the remaining work of the start."""
    samples = [await _measure_cpu_percent(nodes, _BASELINE_SAMPLE_SECONDS) for _ in range(_BASELINE_SAMPLES)]
    return [statistics.median(node_samples) for node_samples in zip(*samples, strict=True)]


def _measure_megabytes(nodes: Sequence[Node]) -> list[float]:
    return [memory_of(node.program.pid)[0] for node in nodes]


async def _read_metrics(node: Node) -> str:
    async with node.anonymous() as client:
        return (await client.get("/metrics?certificates=due&tokens=due", timeout=_TIMEOUT_SECONDS)).text


async def _read_delay_histogram(node: Node) -> Counter[float]:
    """Return how many of a node's event loop delays were at most each number of seconds."""
    metrics = await _read_metrics(node)
    buckets = re.findall(r'(?m)^acme_manager_event_loop_delay_seconds_bucket{le="(\S+)"} (\S+)$', metrics)
    return Counter({float(limit): round(float(count)) for limit, count in buckets})


@asynccontextmanager
async def _report_longest_delays(nodes: Sequence[Node], phase: str) -> AsyncIterator[None]:
    """Print an upper limit for each node's event loop delays during the block."""
    histograms = [await _read_delay_histogram(node) for node in nodes]
    yield
    limits = []
    for node, before in zip(nodes, histograms, strict=True):
        counts = await _read_delay_histogram(node) - before
        limits.append(min(limit for limit, count in counts.items() if count == counts[math.inf]))
    say(f"longest event loop delay {phase}, at most, in seconds: {limits}")


async def _wait_until_connected(fleet: Fleet, count: int) -> None:
    while len(fleet.connected) < count:  # noqa: ASYNC110
        await trio.sleep(_PROBE_INTERVAL_SECONDS)


def _count_agents_by_node(fleet: Fleet) -> list[int]:
    counts = Counter(fleet.connected.values())
    return [counts[url] for url in fleet.urls]


async def _probe_api(fleet: Fleet, node: Node, latencies: list[float]) -> None:
    """List certificates on a new connection again and again. A failure counts as an infinite latency.

    curl measures the time, because the reconnecting agents delay this process by seconds.
    """
    command = ["curl", "--silent", "--fail", "--insecure", "--noproxy", "*", "--max-time", str(_PROBE_TIMEOUT_SECONDS)]
    command += ["--header", "@-", "--output", "/dev/null", "--write-out", "%{time_total}"]
    command.append(f"{node.url}/api/v1/certificate/metadata")
    header = f"Authorization: Bearer {fleet.tokens[0]}".encode()
    while True:
        result = await trio.run_process(command, stdin=header, capture_stdout=True, check=False)
        latencies.append(math.inf if result.returncode else float(result.stdout))
        await trio.sleep(_PROBE_INTERVAL_SECONDS)


async def _measure_restart(nodes: Sequence[Node], fleet: Fleet, count: int) -> float:
    """Restart a follower while a client uses the other nodes' API. Return the seconds until all agents are back."""
    *running, restarted = nodes
    latencies = list[float]()
    earlier_losses = _count_lost_leaderships(running)
    reconnect_seconds = math.inf
    before = fleet.counts.copy()
    async with _report_longest_delays(running, "during the restart"), run_in_background() as probes:
        for node in running:
            probes.start_soon(_probe_api, fleet, node, latencies)
        started_at = trio.current_time()
        await restarted.program.stop()
        say(f"a follower has stopped after {trio.current_time() - started_at:.1f} s")
        restarted.program.start()
        with trio.move_on_after(_RECONNECT_TIMEOUT_SECONDS):
            await _wait_until_connected(fleet, count)
            reconnect_seconds = trio.current_time() - started_at
        await ready(restarted, within=_TIMEOUT_SECONDS)
        say(f"{_RECONNECT_TIME}: {reconnect_seconds:.1f}")
        say(f"agents on the leader, the follower and the restarted follower: {_count_agents_by_node(fleet)}")
        seconds = trio.current_time() - started_at
        say(f"in the {seconds:.1f} s until the follower was ready too: {dict(fleet.counts - before)}")
    say(f"leader changes during the restart: {_count_lost_leaderships(running) - earlier_losses}")
    answered = list(filter(math.isfinite, latencies))
    say(f"failed API requests during the restart: {len(latencies) - len(answered)} of {len(latencies)}")
    if answered:
        say(f"API latency: median {statistics.median(answered):.3f} s, at most {max(answered):.3f} s")
    return reconnect_seconds


async def _measure_with_agents(nodes: Sequence[Node], fleet: Fleet, count: int) -> _Figures:
    with trio.fail_after(_TIMEOUT_SECONDS):
        for node in nodes:
            await _wait_until_hosts_are_loaded(node, count)
        await fleet.fetch_digests()
    say("all nodes have the reports of all hosts")
    figures = {_BASELINE_CPU: await _measure_baseline_cpu_percent(nodes)}
    figures["memory without agents, MB"] = _measure_megabytes(nodes)
    agents = [SimulatedAgent(fleet, number) for number in range(count)]
    ramp_up_seconds = min(max(count * _RAMP_UP_SECONDS_PER_AGENT, HEARTBEAT_INTERVAL_SECONDS), _MAX_RAMP_UP_SECONDS)
    started_at = trio.current_time()
    async with run_in_background() as nursery:
        for number, agent in enumerate(agents):
            await trio.sleep_until(started_at + ramp_up_seconds * number / count)
            nursery.start_soon(agent.wait_for_changes, started_at + ramp_up_seconds)
        with trio.fail_after(_TIMEOUT_SECONDS):
            await _wait_until_connected(fleet, count)
        say(f"connected agents: {_count_agents_by_node(fleet)}; failed attempts: {fleet.counts['failed waits']}")
        for agent in agents:
            nursery.start_soon(agent.check_periodically)
        await trio.sleep(_PROGRESS_INTERVAL_SECONDS)
        async with _report_longest_delays(nodes, "with idle agents"):
            before = fleet.counts.copy()
            figures[_IDLE_CPU] = await _measure_cpu_percent(nodes, _MEASURED_SECONDS)
            request_counts = fleet.counts - before
        figures[_ADDED_CPU] = list(map(operator.sub, figures[_IDLE_CPU], figures[_BASELINE_CPU]))
        figures[_IDLE_MEMORY] = _measure_megabytes(nodes)
        rows = [(label, *(f"{value:.1f}" for value in values)) for label, values in figures.items()]
        say(table([(f"{count:,} agents", "leader", "follower", "follower"), *rows]))
        say(f"in these {_MEASURED_SECONDS:g} s: {dict(request_counts)}; load average: {load()}")
        figures[_RECONNECT_TIME] = [await _measure_restart(nodes, fleet, count)]
    return figures


async def bench_connections(count: int, sources: Sequence[SourceTree]) -> None:
    """Print the figures of each source with `count` agents, and their ratios. Raises BenchFailed."""
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if max_open_files < count + 1000:
        raise BenchFailed(f"{count:,} agents need {count + 1000:,} open files: raise the hard limit (ulimit -Hn)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    own_figures = await _measure_source(sources[0], count)
    for source in sources[1:]:
        figures = await _measure_source(source, count)
        for label in (_IDLE_CPU, _IDLE_MEMORY, _RECONNECT_TIME):
            ratios = [round(own / other, 2) for own, other in zip(own_figures[label], figures[label], strict=True)]
            say(f"{label.partition(',')[0]}, relative to {source.name}: {ratios}")


async def _measure_source(source: SourceTree, count: int) -> _Figures:
    say(f"\n{source.name}")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        folder = Path(name)
        certificate, key = self_signed(folder)
        flags = (f"--server.tls-cert-file={certificate}", f"--server.tls-key-file={key}")
        common = {"ring_keys": [b64encode(bytes(32)).decode()]}
        async with open_cluster(
            folder, start=False, flags=flags, common=common, command=source.server_command
        ) as cluster:
            stock = StoredCertificates()
            stored = [_build_stored_certificate(stock, number) for number in range(_CERTIFICATES)]
            certificates = [secret.certificate for secret in stored]
            await store(cluster.bao, range(_CERTIFICATES), lambda number: record_of(stored[number]))
            tokens = await _store_tokens(cluster.bao, certificates)
            await _store_reports(cluster.bao, tls, certificates, tokens, count)
            say("the reports of all hosts are in storage")
            leader = await _start_nodes(cluster)
            nodes = [leader, *cluster.others(leader)]
            fleet = Fleet(
                urls=[node.url for node in nodes],
                tokens=tokens,
                certificates=certificates,
                tls=tls,
                selector_class=_load_selector_class(source),
            )
            earlier_losses = _count_lost_leaderships(nodes)
            figures = await _measure_with_agents(nodes, fleet, count)
            say(f"leader changes in the whole run: {_count_lost_leaderships(nodes) - earlier_losses}")
            if await cluster.wait_for_leader() is not leader:
                say("the leader has changed during the run, so the columns may be mixed up")
            return figures


async def _start_nodes(cluster: Cluster) -> Node:
    """Start all nodes, and return the leader."""
    for node in cluster.nodes:
        node.use(cluster.bao)  # not through the proxy in this busy process
        node.program.start()
    for node in cluster.nodes:
        await ready(node, within=_TIMEOUT_SECONDS)
    return await cluster.wait_until_formed(within=_TIMEOUT_SECONDS)


def _count_lost_leaderships(nodes: Sequence[Node]) -> int:
    return sum(node.program.log().count('msg="leadership lost') for node in nodes)
