"""Measures the memory and idle CPU time of three nodes to which 10,000 agents are connected.

The agents are simulated in this process, with real TLS connections and the agent's requests and intervals: a long poll
of 50 seconds, the list of certificates on a new connection every five minutes, and a report every hour. They belong to
five owners, because a node accepts 2,000 waiting requests for each owner, and share 50 certificates and tokens.
Their last reports are in storage before the nodes start, as after a restart of the cluster. Finally, all polls end at
the same time, as when a certificate that all hosts share is renewed.
"""

from __future__ import annotations

import json
import math
import random
import re
import resource
import ssl
import tempfile
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import h11
import trio
from msgspec.structs import replace

from acme_manager.agent.daemon import LongPollTimings
from acme_manager.domain.certificate import Certificate, StoredCertificate, encode_quoted_text
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ServedCertificateProbe,
    host_report_to_json,
)
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.services.activity.host_reports import HostReport, encode_host_report
from acme_manager.storage import keys
from acme_manager.util.clock import SystemClock
from tests.bench.figures import say, table
from tests.bench.machine import cpu_of
from tests.bench.parts import BenchFailed
from tests.bench.ring_start import memory_of, ready
from tests.parts.cluster import ZONE, open_cluster
from tests.parts.node import COMMAND, Node
from tests.parts.openbao import CERTIFICATES, ENGINE, OpenBao
from tests.parts.stock import Record, Stock, record_of, store
from tests.parts.tended import ISSUER
from tests.parts.tls import self_signed

_CERTIFICATES = 50
_OWNERS = 5
_POLL_SECONDS = LongPollTimings().poll_timeout
_LIST_INTERVAL_SECONDS = 300.0
_REPORT_INTERVAL_SECONDS = 3600.0
_MAX_CONCURRENT_STARTS = 128
_RAMP_UP_SECONDS_PER_AGENT = 0.012
_MAX_RAMP_UP_SECONDS = 240.0  # a node allows polls of up to 300 seconds
_MAX_CONCURRENT_WRITES = 16
_BASELINE_SECONDS = 15.0
_PROGRESS_INTERVAL_SECONDS = 5.0
_MEASURED_SECONDS = 60.0
_BURST_SECONDS = 30.0  # for the nodes to answer all polls at once
_TIMEOUT_SECONDS = 1800.0  # generous for a busy machine


class Connection:
    """An HTTP/1.1 connection over TLS that costs far less memory than the agent's client."""

    def __init__(self, stream: trio.abc.Stream, token: str, base_path: str = "/api/v1") -> None:
        self._stream = stream
        self._base_path = base_path
        self._http = h11.Connection(h11.CLIENT)
        self._headers = [("Host", "node"), ("Authorization", f"Bearer {token}"), ("User-Agent", "acme-manager-client")]

    async def request(self, method: str, path: str, document: Any = None) -> Any:
        """Send a request to the API, and return the JSON response. Raises BenchFailed unless it succeeds."""
        body = b"" if document is None else json.dumps(document).encode()
        headers = [*self._headers, ("Content-Length", str(len(body)))]
        events = (
            h11.Request(method=method, target=f"{self._base_path}{path}", headers=headers),
            h11.Data(body),
            h11.EndOfMessage(),
        )
        await self._stream.send_all(b"".join(self._http.send(event) for event in events))
        status = 0
        content = b""
        while not isinstance(event := self._http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                self._http.receive_data(await self._stream.receive_some())
            elif isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                content += event.data
        if status >= 300:
            raise BenchFailed(f"{method} {path} responded with status {status}: {content[:300]!r}")
        self._http.start_next_cycle()
        return json.loads(content or "null")

    async def aclose(self) -> None:
        await trio.aclose_forcefully(self._stream)


async def _open_stream(url: str, tls: ssl.SSLContext) -> trio.abc.Stream:
    address = urlsplit(url)
    stream = await trio.open_tcp_stream(address.hostname, address.port)
    if address.scheme == "http":
        return stream
    tls_stream = trio.SSLStream(stream, tls)
    await tls_stream.do_handshake()
    return tls_stream


@attrs.define(kw_only=True)
class SimulatedAgents:
    """The agents. `counts` has the numbers of their completed requests and of their errors, by kind."""

    nodes: Sequence[Node]
    tokens: Sequence[str]
    tls: ssl.SSLContext
    certificates: Sequence[Certificate]  # the certificate that each token may read
    digests: list[str] = attrs.field(factory=list)  # of the response of /events, for each token
    counts: Counter[str] = attrs.field(factory=Counter)
    starting: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(_MAX_CONCURRENT_STARTS))
    burst_at: float = 0.0  # polls that start before this time end at this time

    async def fetch_digests(self) -> None:
        """Fetch the digest with which the agents of each token wait for changes."""
        for number in range(len(self.tokens)):
            connection = await self._connect(number)
            self.digests.append((await connection.request("GET", "/events"))["digest"])
            await connection.aclose()

    async def run_agent(self, number: int, ramp_up_end: float) -> None:
        """Connect, and keep a long poll open. No poll ends before `ramp_up_end`. Never returns."""
        async with self.starting:
            connection = await self._connect(number)
        self.counts["connected"] += 1
        digest = self.digests[number % len(self.tokens)]
        wait = max(0, ramp_up_end - trio.current_time())
        wait += random.Random(number).uniform(0, _POLL_SECONDS)  # real agents start at different times
        try:
            while True:
                await connection.request("GET", f"/events?digest={digest}&wait={wait:.1f}")
                self.counts["polls"] += 1
                seconds_until_burst = self.burst_at - trio.current_time()
                wait = seconds_until_burst if seconds_until_burst > 1 else _POLL_SECONDS
        finally:
            await connection.aclose()

    async def _connect(self, number: int) -> Connection:
        stream = await _open_stream(self.nodes[number % len(self.nodes)].url, self.tls)
        return Connection(stream, self.tokens[number % len(self.tokens)])

    async def check_periodically(self, number: int) -> None:
        """Fetch the list of certificates, and sometimes report. Never returns."""
        rng = random.Random(-number)
        await trio.sleep(rng.uniform(0, _LIST_INTERVAL_SECONDS))
        while True:
            try:
                await self._check_once(
                    number, with_report=rng.random() < _LIST_INTERVAL_SECONDS / _REPORT_INTERVAL_SECONDS
                )
            except (BenchFailed, OSError, trio.BrokenResourceError, h11.RemoteProtocolError):
                self.counts["failed checks"] += 1
            await trio.sleep(_LIST_INTERVAL_SECONDS)

    async def _check_once(self, number: int, *, with_report: bool) -> None:
        connection = await self._connect(number)
        try:
            await connection.request("GET", "/certificate/metadata")
            self.counts["lists"] += 1
            if with_report:
                certificate = self.certificates[number % len(self.tokens)]
                report = _build_report(
                    number, certificate, version=f"{trio.current_time()}"
                )  # changed, so it is stored
                await connection.request("POST", "/certificate/report", host_report_to_json(report))
                self.counts["reports"] += 1
        finally:
            await connection.aclose()


def _build_report(number: int, certificate: Certificate, version: str = "bench") -> AgentHostReport:
    installed = InstalledCertificate(
        issuer=certificate.issuer,
        domain=certificate.domain,
        fingerprint=certificate.fingerprint,
        served=ServedCertificateProbe(ok=True),
    )
    return AgentHostReport(host=f"host-{number:05}", version=version, certificates=(installed,))


def _build_host_record(certificates: Sequence[Certificate], number: int) -> Record:
    certificate = certificates[number % len(certificates)]
    report = _build_report(number, certificate)
    host = HostReport(owner=certificate.owner, report=report, at=to_unix_milliseconds(SystemClock().now()), size=0)
    path = keys.HOST.build_path(CERTIFICATES, host.owner, report.host)
    return path, {"owner": RECORD_OWNER, "last": encode_host_report(host).decode()}


async def _store_reports(bao: OpenBao, tls: ssl.SSLContext, certificates: Sequence[Certificate], count: int) -> None:
    """Write each host's report to storage. `Connection` needs a fraction of the CPU time that httpx needs."""

    async def store_share(first: int) -> None:
        connection = Connection(await _open_stream(bao.url, tls), bao.root_token, f"/v1/{ENGINE}/data/")
        for number in range(first, count, _MAX_CONCURRENT_WRITES):
            path, record = _build_host_record(certificates, number)
            await connection.request("POST", path, {"data": record})
        await connection.aclose()

    async with trio.open_nursery() as nursery:
        for first in range(_MAX_CONCURRENT_WRITES):
            nursery.start_soon(store_share, first)


def _build_stored_certificate(stock: Stock, number: int) -> StoredCertificate:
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


def _measure_megabytes(nodes: Sequence[Node]) -> list[float]:
    return [memory_of(node.program.pid)[0] for node in nodes]


async def _read_delay_histogram(node: Node) -> Counter[float]:
    """Return how many of a node's event loop delays were at most each number of seconds."""
    async with node.anonymous() as client:
        metrics = await client.get("/metrics?certificates=due&tokens=due")
    buckets = re.findall(r'(?m)^acme_manager_event_loop_delay_seconds_bucket{le="(\S+)"} (\S+)$', metrics.text)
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


async def _measure_with_agents(nodes: Sequence[Node], agents: SimulatedAgents, count: int) -> None:
    with trio.fail_after(_TIMEOUT_SECONDS):
        for node in nodes:
            await _wait_until_hosts_are_loaded(node, count)
        await agents.fetch_digests()
    say("all nodes have the reports of all hosts")
    figures = {"CPU without connections, % of a core": await _measure_cpu_percent(nodes, _BASELINE_SECONDS)}
    figures["memory without connections, MB"] = _measure_megabytes(nodes)
    ramp_up_end = trio.current_time() + min(count * _RAMP_UP_SECONDS_PER_AGENT, _MAX_RAMP_UP_SECONDS)
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(agents.run_agent, number, ramp_up_end)
        with trio.fail_after(_TIMEOUT_SECONDS):
            while agents.counts["connected"] < count:
                await trio.sleep(_PROGRESS_INTERVAL_SECONDS)
                say(f"connected: {agents.counts['connected']:,}")
        for number in range(count):
            nursery.start_soon(agents.check_periodically, number)
        await trio.sleep_until(ramp_up_end)  # from then on, polls end at their steady rate
        await trio.sleep(_PROGRESS_INTERVAL_SECONDS)
        say(f"memory with all agents connected, MB: {[round(megabytes) for megabytes in _measure_megabytes(nodes)]}")
        async with _report_longest_delays(nodes, "with idle agents"):
            before = agents.counts.copy()
            figures["CPU with agents, % of a core"] = await _measure_cpu_percent(nodes, _MEASURED_SECONDS)
            request_counts = agents.counts - before
        figures["memory with agents, MB"] = _measure_megabytes(nodes)
        rows = [(label, *(f"{value:.1f}" for value in values)) for label, values in figures.items()]
        say(table([(f"{count:,} agents", "leader", "follower", "follower"), *rows]))
        say(f"requests in these {_MEASURED_SECONDS:g} s: {dict(request_counts)}; in total: {dict(agents.counts)}")
        agents.burst_at = trio.current_time() + _POLL_SECONDS + _PROGRESS_INTERVAL_SECONDS
        async with _report_longest_delays(nodes, "when all polls end at once"):
            await trio.sleep_until(agents.burst_at + _BURST_SECONDS)
        nursery.cancel_scope.cancel()


async def bench_connections(count: int) -> None:
    """Print the memory and CPU use of three nodes, without agents and with `count` agents. Raises BenchFailed."""
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if max_open_files < count + 1000:
        raise BenchFailed(f"{count:,} agents need {count + 1000:,} open files: raise the hard limit (ulimit -Hn)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        folder = Path(name)
        certificate, key = self_signed(folder)
        flags = (f"-server.tls-cert-file={certificate}", f"-server.tls-key-file={key}")
        common = {"ring_keys": [b64encode(bytes(32)).decode()]}
        async with open_cluster(folder, start=False, flags=flags, common=common, command=COMMAND) as cluster:
            stock = Stock()
            stored = [_build_stored_certificate(stock, number) for number in range(_CERTIFICATES)]
            certificates = [secret.certificate for secret in stored]
            await store(cluster.bao, range(_CERTIFICATES), lambda number: record_of(stored[number]))
            await _store_reports(cluster.bao, tls, certificates, count)
            say("the reports of all hosts are in storage")
            for node in cluster.nodes:
                node.use(cluster.bao)  # not through the proxy in this busy process
                node.program.start()
            for node in cluster.nodes:
                await ready(node, within=_TIMEOUT_SECONDS)
            leader = await cluster.wait_until_formed(within=_TIMEOUT_SECONDS)
            tokens = [
                await leader.new_token(f"team{number % _OWNERS}", scope=["read"], domains=[f"site{number}.{ZONE}"])
                for number in range(_CERTIFICATES)
            ]
            nodes = [leader, *cluster.others(leader)]
            agents = SimulatedAgents(nodes=nodes, tokens=tokens, certificates=certificates, tls=tls)
            await _measure_with_agents(nodes, agents, count)
            if await cluster.wait_for_leader() is not leader:
                say("the leader has changed during the run, so the columns may be mixed up")
            for node in nodes:
                for line in re.findall(r'(?m)^.*msg="leadership lost".*$', node.program.log()):
                    say(f"{node.name}: {line}")
