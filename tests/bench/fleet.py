"""`scripts/bench fleet`: measures whether the cost per certificate grows with the size of a mass replacement.

The certificates are signed locally and stored before the server starts, with Pebble as their nominal CA. Pebble has no
renewal windows (RFC 9773) for them, so tests/support/servers/ari.py serves these. A bulk operation starts when the
windows move into the past, and timing ends when the last certificate is replaced.
"""

from __future__ import annotations

import tempfile
from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio

from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import unwrap_single_exception
from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.bench.ring_start import memory_of, ready
from tests.bench.servers import BenchFailed, Wedged, names, open_parts, still_issues
from tests.support.node import AS_ADMINISTRATOR, Node, node
from tests.support.servers.ari import ari_front
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import Pebble
from tests.support.stored_certificates import issued, record_of, store

_ATTEMPTS = 4
_MAX_CONCURRENT_ORDERS = 8  # orders
_SLOWEST = 1.0  # seconds for a certificate, on a busy machine
_POLL_INTERVAL_SECONDS = 0.25  # between two samples of the processes
_ASK = 1000  # polling the server slows by one second per this many certificates, because larger responses cost more
_OPERATIONS = "/api/v1/operations"
_FAILED = (trio.TooSlowError, BenchFailed, httpx.HTTPError)
_PARTS = 10  # of a run, of as many certificates each


@attrs.frozen(kw_only=True)
class Run:
    """Time and resources for each tenth of the certificates, in order of replacement."""

    certificates: int
    seconds: Sequence[float]
    cpu: Sequence[float]  # seconds of our server
    memory: tuple[float, float]  # MB of our server, before and after
    orders: int  # placed at the CA
    requests: int  # with a CSR

    def row(self) -> tuple[str, ...]:
        """The figures as text."""
        each = self.certificates / _PARTS
        rates = [each / max(duration, 0.001) for duration in self.seconds]
        cpu = [1000 * cpu_seconds / each for cpu_seconds in self.cpu]
        return (
            str(self.certificates),
            f"{sum(self.seconds):.1f}",
            f"{self.certificates / sum(self.seconds):.1f}",
            " ".join(f"{rate:.0f}" for rate in rates),
            f"{1000 * sum(self.cpu) / self.certificates:.1f}",
            f"{cpu[0]:.1f}, {cpu[-1]:.1f}",
            "{:.0f}, {:.0f}".format(*self.memory),
            f"{self.orders}, {self.requests}",
        )


_HEAD = (
    "certificates",
    "seconds",
    "per s",
    "in each tenth",
    "CPU ms each",
    "first and last tenth",
    "MB before, after",
    "orders, CSRs at the CA",
)


async def bench_fleet(certificates: int, rounds: int) -> None:
    """Print the figures of a fleet, and of one with a tenth of its certificates."""
    say(f"fleet: {certificates} certificates by dns-01 at Pebble, in OpenBao, one node; the CA wants them all replaced")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    runs: list[tuple[Run, Run]] = []
    for number in range(rounds):
        say(f"  load average before round {number + 1}: {machine.load()}")
        runs.append((await _patiently(max(certificates // 10, _PARTS)), await _patiently(certificates)))
    say(table([_HEAD, *(run.row() for pair in runs for run in pair)]))
    few, many = zip(*runs, strict=True)
    cpu = [
        (sum(large.cpu) / large.certificates) / (sum(small.cpu) / small.certificates)
        for small, large in zip(few, many, strict=True)
    ]
    memory = [
        1024 * (large.memory[1] - small.memory[1]) / (large.certificates - small.certificates)
        for small, large in zip(few, many, strict=True)
    ]
    say(f"\nmedian (minimum - maximum): {spread([sum(run.seconds) for run in many])} s to the last replacement")
    say(f"of ten times as many, each costs {spread(cpu, 2)} times the CPU, and {spread(memory)} kB of memory")


async def _patiently(certificates: int) -> Run:
    for _ in range(_ATTEMPTS):
        try:
            with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
                return await _one_run(Path(folder), certificates)
        except Wedged:
            say("  Pebble locked itself up; once more with a new one")
    raise BenchFailed(f"Pebble locked itself up {_ATTEMPTS} times in a row")


async def _one_run(folder: Path, certificates: int) -> Run:
    async with open_parts(folder) as parts, openbao(folder) as bao, ari_front(parts.ca.directory) as windows:
        issuer = {
            "ca_dir_url": windows.directory,
            "ca_bundle": str(parts.ca.ca_pem),
            "dns_challenge": "rfc2136",
            "overall_request_limit": 1000,  # the maximum, so that nothing is throttled
            "max_orders": _MAX_CONCURRENT_ORDERS,
        }
        there = issued(names("f", certificates), "pebble", SystemClock().now())
        await store(bao, range(certificates), lambda number: record_of(there[number][1]))
        async with node(folder, ready=False, bao=bao, issuers={"pebble": issuer}, dns=parts.dns) as server:
            await ready(server)
            windows.doomed |= {compute_ari_certificate_id(stored.cert) for _, stored in there}
            try:
                with unwrap_single_exception():
                    return await _replace_all(server, parts.ca, certificates)
            except _FAILED as error:
                failure = error
            if await still_issues(parts):
                raise BenchFailed(f"Pebble is well, and yet: {failure!r}") from failure
            raise Wedged from failure


async def _replace_all(server: Node, ca: Pebble, certificates: int) -> Run:
    pid = server.program.pid
    before = _count_ca_requests(ca)
    memory = memory_of(server.program.pid)[0]
    spent: list[tuple[float, float]] = []  # Unix time, and CPU seconds of our server until then

    async def sample_cpu() -> None:
        while True:
            spent.append((SystemClock().now().timestamp(), machine.cpu_of(pid)))
            await trio.sleep(_POLL_INTERVAL_SECONDS)

    async with server.anonymous(**AS_ADMINISTRATOR) as client, trio.open_nursery() as nursery:
        nursery.start_soon(sample_cpu)
        began = SystemClock().now().timestamp()
        begun = await client.post(f"{_OPERATIONS}/replace", json={"ari": True})
        where = begun.raise_for_status().headers["Location"]
        with trio.fail_after(60 + certificates * _SLOWEST):
            progress: dict[str, Any] = {}
            while progress.get("state") != "done":
                await trio.sleep(1 + certificates / _ASK)
                progress = (await client.get(where)).raise_for_status().json()
        nursery.cancel_scope.cancel()
    after = memory_of(pid)[0]
    async with server.client(await server.new_token()) as client:
        listed = (await client.get("/api/v1/certificate/metadata")).raise_for_status().json()
    counts = {certificate.get("renewal_count", 0) for certificate in listed}
    if len(listed) != certificates or counts != {1}:
        raise BenchFailed(f"of {len(listed)} certificates some were not replaced exactly once: {sorted(counts)}")
    orders, requests = (now - then for now, then in zip(_count_ca_requests(ca), before, strict=True))
    done = sorted(certificate["issued_at"] / 1000 for certificate in listed)
    ends = [began, *(done[len(done) * part // _PARTS - 1] for part in range(1, _PARTS + 1))]
    cpu = [spent[min(bisect_left(spent, (at, 0.0)), len(spent) - 1)][1] for at in ends]
    return Run(
        certificates=certificates,
        seconds=_steps(ends),
        cpu=_steps(cpu),
        memory=(memory, after),
        orders=orders,
        requests=requests,
    )


def _steps(values: Sequence[float]) -> list[float]:
    return [after - before for before, after in pairwise(values)]


def _count_ca_requests(ca: Pebble) -> tuple[int, int]:
    """Return how many orders and CSRs Pebble has received."""
    log = ca.program.log()
    return log.count("POST /order-plz "), log.count("POST /finalize-order/ ")
