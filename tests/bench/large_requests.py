"""`scripts/bench requests`: measures how long the largest requests block the event loop."""

from __future__ import annotations

import gc
import secrets
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import attrs
import httpx
import trio

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.names import load_public_suffixes
from acme_manager.domain.limits.sizes import (
    MAX_BODY_BYTES,
    MAX_LIST_BYTES,
    MAX_LIST_ELEMENTS,
    MAX_NAMES_BYTES,
    MAX_NAMES_PER_CERTIFICATE,
    MAX_SELECTED_SERIALS,
)
from tests.bench import machine
from tests.bench.figures import say, table
from tests.bench.ui_server import seed
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.api.socket_server import open_server
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import MovableClock

_THRESHOLDS = 10_000, 3  # as in cli/main.py
_SAMPLE_INTERVAL_SECONDS = 0.05  # seconds
_CERTIFICATE_REQUEST = {"domain": "example.com", "issuer": "test"}


@attrs.define(eq=False)
class Holds(trio.abc.Instrument):
    """The longest CPU time between two checkpoints, less what a hypervisor took: some of that is counted as ours."""

    max_seconds: float = 0.0
    task: str = ""
    began: float = attrs.field(factory=time.thread_time)
    stolen: float = attrs.field(factory=machine.stolen)
    sampled_at: float = attrs.field(factory=time.perf_counter)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Start timing a task's step."""
        if time.perf_counter() > self.sampled_at + _SAMPLE_INTERVAL_SECONDS:
            self.stolen, self.sampled_at = machine.stolen(), time.perf_counter()
        self.began = time.thread_time()

    def skip_garbage_collection(self, phase: str, _info: object) -> None:
        """As an entry of `gc.callbacks`, leave the collections of the event loop's thread out of a step's time."""
        if threading.current_thread() is threading.main_thread():
            self.began += time.thread_time() if phase == "stop" else -time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Stop timing a task's step."""
        took = time.thread_time() - self.began
        if took > self.max_seconds:
            took -= machine.stolen() - self.stolen
        if took > self.max_seconds:
            self.max_seconds = took
            self.task = task.name


@attrs.frozen
class BenchRequest:
    """A request, with a label that says what makes it large."""

    label: str
    method: str
    path: str
    headers: dict[str, str] = attrs.field(factory=dict)
    json: Any = None
    content: bytes | None = None


def large(api: Api) -> Iterator[BenchRequest]:
    """Build the largest requests of each kind, including requests that are rejected."""
    caller = api.token(username="team01")
    domains = tuple(f"*.c{number}.example" for number in range(MAX_LIST_ELEMENTS - 1))
    listed = api.token(Scope.CREATE, Scope.READ, username="team02", domains=(*domains, "*"))
    names = [f"h{number}.customer{number % 97}.example.com" for number in range(MAX_NAMES_PER_CERTIFICATE)]
    max_name_length = MAX_NAMES_BYTES // MAX_NAMES_PER_CERTIFICATE - 1
    umlauts = [f"hü{number}.example.com" for number in range(MAX_NAMES_PER_CERTIFICATE)]
    path = "/api/v1/certificate"

    def certificate(label: str, san: list[str], headers: dict[str, str] = caller, **more: Any) -> BenchRequest:
        return BenchRequest(label, "POST", path, headers, _CERTIFICATE_REQUEST | {"san": ",".join(san)} | more)

    own = csr_for("example.com", *names)
    yield certificate("a certificate for the most names", names)
    yield certificate("the same with a CSR", names, name="csr", csr=own)
    yield certificate("the same in Unicode", umlauts, name="unicode")
    yield certificate("the same for a token with the most domains", names, listed)
    yield attrs.evolve(certificate("the check of one", names, listed, csr=own), path=f"{path}/check")
    yield certificate("refused: 50,000 names", names * 33)
    yield certificate("refused: a body of `!`", ["!"] * (MAX_BODY_BYTES // 2 - 100))
    yield certificate("refused: a domain of 100,000 letters", [], domain="ü" * 100_000)
    yield certificate(
        "refused: many wrong names",
        [f"{secrets.token_hex(max_name_length)[:20]}!" for _ in range(MAX_NAMES_PER_CERTIFICATE)],
    )
    yield BenchRequest(
        "refused: 60,000 unknown fields", "POST", path, caller, {f"k{number}": 1 for number in range(60_000)}
    )
    yield BenchRequest("refused: deep nesting", "POST", path, caller, content=b'{"a":' * 150_000)
    token = {"username": "web", "scope": ["read"]}
    yield BenchRequest("a token with the most domains", "POST", "/api/v1/token", ADMIN, token | {"domains": domains})
    size = MAX_LIST_BYTES // MAX_LIST_ELEMENTS - 1
    patterns = [f"{secrets.token_hex(3)}-*.{'a' * (size - 9)}" for _ in range(MAX_LIST_ELEMENTS)]
    yield BenchRequest("a token with the most patterns", "POST", "/api/v1/token", ADMIN, token | {"domains": patterns})
    certificates = [record for _, record in api.harness.state.certificates.items()][: MAX_SELECTED_SERIALS // 2]
    serials = {
        "serials": [record.serial for record in certificates]
        + [secrets.token_hex(20) for _ in range(MAX_SELECTED_SERIALS // 2)]
    }
    globs = {
        "names": [f"*.{record.domain}" for record in certificates[: MAX_LIST_ELEMENTS // 4]]
        + [record.domain for record in certificates[: MAX_LIST_ELEMENTS // 4]]
    }
    for label, selection in (("serials", serials), ("names", globs)):
        path = "/api/v1/operations/renew"
        yield BenchRequest(f"a preview with the most {label}", "POST", path, ADMIN, selection | {"preview": True})
        yield BenchRequest(f"an operation with the most {label}", "POST", path, ADMIN, selection)


def reads(api: Api) -> Iterator[BenchRequest]:
    """Build the requests that read all certificates."""
    caller = api.token(username="team01")
    json = {"Accept": "application/json"}
    for path in (
        "/certificates",
        "/tokens",
        "/ratelimits",
        "/metrics",
        "/api/v1/token",
        "/api/v1/operations",
        "/api/v1/audit?limit=1000&q=nothing",
        "/ui/",
        "/ui/certificates",
        "/ui/certificates?q=host+example&sort=-domain",
        "/ui/certificates-csv",
        "/ui/inventory",
        "/ui/inventory-csv",
        "/ui/tokens",
        "/ui/operations",
        "/ui/audit",
        "/ui/cluster",
    ):
        yield BenchRequest(path, "GET", path, ADMIN)
    yield BenchRequest("/ui/certificates as JSON", "GET", "/ui/certificates", ADMIN | json)
    for query in ("", "?q=host+example&label=env%3Dprod&sort=-expires&limit=50"):
        yield BenchRequest(f"metadata{query}", "GET", f"/api/v1/certificate/metadata{query}", caller)
    yield BenchRequest("/api/v1/events", "GET", "/api/v1/events?wait=0", caller)


async def bench_requests(certificates: int) -> None:
    """Print the longest step of each request, and what the whole took of the event loop."""
    say(f"requests: a node in memory with {certificates} certificates of 20 owners; CPU ms of the event loop's thread")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    clock = MovableClock()
    load_public_suffixes()
    rows = [("request", "status", "kB", "longest step", "all")]
    async with open_server(clock=clock) as server:
        seed(server.api, certificates)
        clock.at += timedelta(minutes=1)
        await server.api.services.monitoring.catalogue.certificates.build_overview(ALL_CERTIFICATES)
        gc.freeze()  # like a server that has loaded its state
        gc.set_threshold(*_THRESHOLDS)
        for request in (*large(server.api), *reads(server.api), *reads(server.api)):
            rows += [await _measured(server.url, request)]
    say(table(rows))


async def _measured(url: str, bench_request: BenchRequest) -> tuple[str, str, str, str, str]:
    def ask() -> httpx.Response:
        body_options = (
            {"json": bench_request.json} if bench_request.content is None else {"content": bench_request.content}
        )
        return httpx.request(
            bench_request.method,
            url + bench_request.path,
            headers=bench_request.headers,
            timeout=120,
            trust_env=False,
            **body_options,
        )

    holds = Holds()
    before = time.thread_time()
    trio.lowlevel.add_instrument(holds)
    response = await trio.to_thread.run_sync(ask)
    trio.lowlevel.remove_instrument(holds)
    took = time.thread_time() - before
    return (
        bench_request.label,
        str(response.status_code),
        str(len(response.content) // 1000),
        f"{holds.max_seconds * 1000:5.1f}  {holds.task.rpartition('.')[2]}",
        f"{took * 1000:.0f}",
    )


if __name__ == "__main__":
    trio.run(bench_requests, 10_000)
