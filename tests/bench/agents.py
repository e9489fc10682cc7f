"""`scripts/bench agents`: measures the time from storing a certificate until it is installed and served.

With `--followers`, it then measures the load of many agents on one node (follow.py).

The cluster has three nodes, and each host has its own agent process and token. Certificates are first renewed one at a
time; then the leader is killed and all are renewed. Raises BenchFailed unless every host serves the server's
certificate and nothing else has happened.
"""

from __future__ import annotations

import math
import re
import statistics
import tempfile
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial
from itertools import cycle
from pathlib import Path

import attrs
import httpx
import trio

from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from tests.bench import machine
from tests.bench.figures import say, table
from tests.bench.follow import bench_followers
from tests.bench.servers import BenchFailed
from tests.support.agent import Agent
from tests.support.cluster import ZONE, Cluster, open_cluster
from tests.support.faults import Reply, Request
from tests.support.managed_host import ISSUER, ManagedHost, tended_host
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.program import Program, new_folder
from tests.support.servers.openbao import CERTIFICATES, ENGINE
from tests.support.source_tree import SourceTree

_TARGET_SECONDS = 2.0  # seconds from storage to the installed file
_MAX_CONCURRENT_STARTS = 4  # more starting interpreters would starve the cluster
_FIRST_CERTIFICATE_TIMEOUT_SECONDS = 60.0  # seconds until an agent has its first certificate
_SINGLE_RENEWAL_TIMEOUT_SECONDS = 30.0  # until a single renewal is served
_LED = 30.0  # until the cluster has taken the operation
_EACH = 2.0  # for each of all renewals
_REPORTED = 20.0  # until the server has the agent's report
_REST = 1.0  # between two renewals, for the agent to be waiting again
_POLL_INTERVAL_SECONDS = 0.02
_PAUSE = 0.2
_TAKEN_AWAY = re.compile(r"\bstep=(delete|remove|schedule)\b")


@attrs.frozen(kw_only=True)
class Took:
    """Seconds since the new certificate was in storage."""

    installed: float
    served: float


@attrs.frozen(kw_only=True)
class Figures:
    """Timings for renewals run sequentially (`alone`), and concurrently after the leader's death (`together`)."""

    alone: Sequence[Took]
    together: Sequence[Took]
    renewals: float  # seconds from the leader's death until the last new certificate was in storage
    all_served: float  # until the last host served its own


@attrs.frozen
class _StorageWriteLog:
    """Records the time of each certificate write to storage."""

    written: list[tuple[float, bytes]] = attrs.field(factory=list)
    deleted: list[str] = attrs.field(factory=list)

    def observe(self, request: Request, reply: Reply) -> None:
        """Record a write that storage has answered, before the client receives the response."""
        match = re.match(rf"/v1/{ENGINE}/(data|metadata|delete|destroy)/{CERTIFICATES}/(?!\.)", request.target)
        if match is None or not 200 <= reply.status < 300 or request.method in {"GET", "LIST"}:
            return
        if request.method == "DELETE" or match[1] in {"delete", "destroy"}:
            self.deleted.append(request.line)
        else:
            self.written.append((SystemClock().now().timestamp(), request.body))

    def at(self, serial: str) -> float:
        """Return the Unix time at which the certificate with this serial number was first stored."""
        number = f'"{serial}"'.encode()
        for at, body in self.written:
            if number in body:
                return at
        raise BenchFailed(f"no write of the certificate {serial} to storage was recorded")


async def bench_agents(agents: int, singles: int, followers: int | None, sources: Sequence[SourceTree]) -> None:
    """Print the figures. Raises BenchFailed."""
    say(f"agents: three nodes, one OpenBao, {agents} agents with a TLS server and a certificate each")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    say(f"  load average before: {machine.load()}")
    for source in sources:
        await _bench_delivery(agents, singles, source)
    if followers:
        await bench_followers(followers)
    say(f"  load average after: {machine.load()}")


async def _bench_delivery(agents: int, singles: int, source: SourceTree) -> None:
    say(f"\n{source.name}")
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        figures = await time_to_served(Path(folder), agents, singles, source)
    say(f"\nleader killed, all renewed: the last certificate was in storage after {figures.renewals:.1f} s,")
    say(f"the last host served its certificate after {figures.all_served:.1f} s")
    head = ("seconds since storage", "certificates", "median", "95 %", "worst")
    say(table([head, *_rows("one by one", figures.alone), *_rows("all after the kill", figures.together)]))
    worst = max(timing.installed for timing in (*figures.alone, *figures.together))
    say(
        f"target: installed within {_TARGET_SECONDS:g} s ({'reached' if worst < _TARGET_SECONDS else 'MISSED'}: "
        f"{worst:.2f} s)\n"
    )


def _rows(label: str, took: Sequence[Took]) -> list[tuple[str, ...]]:
    rows = {"installed": [timing.installed for timing in took], "served": [timing.served for timing in took]}
    return [
        (f"{label}: {step}", str(len(took)), *(f"{seconds:.2f}" for seconds in _summary(values)))
        for step, values in rows.items()
    ]


def _summary(values: Sequence[float]) -> tuple[float, float, float]:
    return statistics.median(values), sorted(values)[math.ceil(0.95 * len(values)) - 1], max(values)


async def time_to_served(folder: Path, agents: int, singles: int, source: SourceTree | None = None) -> Figures:
    """Start everything, renew `singles` certificates one by one, kill the leader and renew all. Raises BenchFailed.

    Without a `source`, the programs are forked from preloaded processes, which is faster.
    """
    node_options = {"command": source.server_command} if source else {}
    agent_command = source.agent_command if source else ()
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(open_cluster(folder, **node_options))
        write_log = _StorageWriteLog()
        cluster.to_bao.observe = write_log.observe
        hosts = [await stack.enter_async_context(await _host(folder, cluster, number)) for number in range(agents)]
        services = await map_concurrently(
            partial(_start, stack, agent_command), hosts, max_concurrency=_MAX_CONCURRENT_STARTS
        )
        alone = [await _renew_one(node, host, write_log) for node, host in zip(cycle(cluster.nodes), hosts[:singles])]
        before = {host: host.shown[-1].serial for host in hosts}
        leader = await cluster.wait_until_formed()
        entry_node, other = cluster.others(leader)
        killed = SystemClock().now().timestamp()
        leader.program.kill()
        await _renew_all(entry_node)
        await _until(
            lambda: all(host.failures or host.shown[-1].serial != before[host] for host in hosts),
            within=_LED + agents * _EACH,
            otherwise=lambda: "not every host serves another certificate",
        )
        for host, service in zip(hosts, services, strict=True):
            await _check(other, host, service)
        if write_log.deleted:
            raise BenchFailed(f"certificates were deleted in storage: {write_log.deleted}")
        figures = [_took(host, write_log) for host in hosts]
        return Figures(
            alone=alone,
            together=figures,
            renewals=max(write_log.at(host.shown[-1].serial) for host in hosts) - killed,
            all_served=max(host.shown[-1].at for host in hosts) - killed,
        )


async def _host(folder: Path, cluster: Cluster, number: int) -> AbstractAsyncContextManager[ManagedHost]:
    """Set up a host whose agent knows all nodes. Each host prefers a different node."""
    first = number % len(cluster.nodes)
    urls = [f"{node.url}/api/v1" for node in (*cluster.nodes[first:], *cluster.nodes[:first])]
    token = await cluster.nodes[0].new_token(f"host{number}")
    agent = Agent(url=",".join(urls), token=token, folder=new_folder(folder, "agent"))
    return tended_host(agent, f"h{number}.{ZONE}")


async def _start(stack: AsyncExitStack, command: tuple[str, ...], host: ManagedHost) -> Program:
    service = stack.enter_context(host.agent.serving("--server.listen-address=", command=command))
    await _until(
        lambda: bool(host.shown or host.failures),
        within=_FIRST_CERTIFICATE_TIMEOUT_SECONDS,
        otherwise=lambda: f"{host.domain} has no first certificate:\n{service.log()[-3000:]}",
    )
    if host.failures:
        raise BenchFailed(f"{host.domain} could not load: {host.failures}")
    return service


async def _renew_one(node: Node, host: ManagedHost, write_log: _StorageWriteLog) -> Took:
    await trio.sleep(_REST)
    before = host.shown[-1].serial
    async with node.client(host.agent.token) as client:
        response = await client.post("/api/v1/certificate/renew", json={"issuer": ISSUER, "domain": host.domain})
    if not response.is_success:
        raise BenchFailed(f"{host.domain} was not renewed: {response.text}")
    await _until(
        lambda: host.shown[-1].serial != before,
        within=_SINGLE_RENEWAL_TIMEOUT_SECONDS,
        otherwise=lambda: f"{host.domain} is not served",
    )
    return _took(host, write_log)


async def _renew_all(node: Node) -> None:
    last_error = "no answer"
    with trio.move_on_after(_LED):
        async with node.anonymous(**AS_ADMINISTRATOR) as client:
            while True:
                with suppress(httpx.TransportError):
                    response = await client.post("/api/v1/operations/renew", json={"all": True})
                    if response.status_code == httpx.codes.ACCEPTED:
                        return
                    last_error = response.text
                await trio.sleep(_POLL_INTERVAL_SECONDS)
    raise BenchFailed(f"the operation did not begin: {last_error}")


def _took(host: ManagedHost, write_log: _StorageWriteLog) -> Took:
    serial = host.shown[-1].serial
    stored = write_log.at(serial)
    return Took(
        installed=host.switched_at - stored,
        served=next(observation.at for observation in host.shown if observation.serial == serial) - stored,
    )


async def _check(node: Node, host: ManagedHost, service: Program) -> None:
    """Verify that the host serves the server's certificate and has reported it, and that nothing else happened."""
    if host.failures:
        raise BenchFailed(f"{host.domain} could not load: {host.failures}")
    if _TAKEN_AWAY.search(service.log()):
        raise BenchFailed(f"the agent of {host.domain} attempted a deletion:\n{service.log()[-3000:]}")
    async with node.client(host.agent.token) as client:
        listed = (await client.get("/api/v1/certificate/metadata")).raise_for_status().json()
        stored_serials = [certificate["serial"] for certificate in listed]
        served = await host.serial()
        if stored_serials != [served]:
            raise BenchFailed(f"{host.domain} serves {served}, and the server has {stored_serials}")
        whose = {"issuer": ISSUER, "domain": host.domain}
        with trio.move_on_after(_REPORTED):
            while True:
                reports = (await client.get("/api/v1/certificate/reports", params=whose)).raise_for_status().json()
                if reports and reports[0]["current"] and reports[0]["served"]["ok"]:
                    return
                await trio.sleep(_PAUSE)
    raise BenchFailed(f"{host.domain} has not reported the served certificate: {reports}")


async def _until(condition: Callable[[], bool], *, within: float, otherwise: Callable[[], str]) -> None:
    with trio.move_on_after(within):
        while not condition():  # noqa: ASYNC110 nobody sets an event of ours
            await trio.sleep(_POLL_INTERVAL_SECONDS)
        return
    raise BenchFailed(f"{otherwise()} after {within:g} s")
