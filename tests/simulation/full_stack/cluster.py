"""Three complete nodes in one process, each started by `run_node` as in production.

Only the product's boundary is replaced: sockets, clocks, threads, randomness, DNS and the CA (`_replace_boundary`).
"""

from __future__ import annotations

import contextvars
import hashlib
import math
import random
import shutil
import socket
import ssl
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn, TypeVar
from unittest import mock

import attrs
import httpx
import structlog
import trio
import yaml
from trio._core import _run as scheduler
from trio.testing import MockClock

from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import Flags
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.server import app
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from acme_manager.server.services.runtime.dependencies import NodeContext
from acme_manager.server.workers.process import SHUTDOWN_TIMEOUT_SECONDS
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.fakes.site import build_site
from tests.simulation.full_stack.network import (
    API_PORT,
    GOSSIP_PORT,
    STORAGE_PORT,
    HttpTransport,
    Network,
    Process,
    call_asgi_app,
    current_process,
)
from tests.simulation.full_stack.vault import ENGINE, Vault

API_KEY = "the administrator's key"
ISSUER = "simulated"
ACME_SERVER_URL = "https://acme.example.com"
_NODE_HOSTS = {"node1": "192.0.2.1", "node2": "192.0.2.2", "node3": "192.0.2.3"}
_STORAGE_HOST = "192.0.2.100"
_START_DATE = datetime(2026, 11, 24, 12, tzinfo=UTC)
_START_TIME = 1000.0  # nonzero, like a real monotonic clock
_CLIENT_TIMEOUT_SECONDS = 60.0
_RECOVERY_TIMEOUT_SECONDS = 180.0
_POLL_SECONDS = 0.25
_CA_STEP_SECONDS = (0.005, 0.05)

T = TypeVar("T")


class ClusterStuckError(Exception):
    """The cluster did not reach a state that it must reach without further faults."""


@attrs.define(eq=False)
class Node:
    """A node across its restarts. `client` sends no credentials unless a request has them."""

    name: str
    host: str
    client: httpx.AsyncClient
    folder: Path
    process: Process | None = None  # None while the node is down
    server: app.RunningServer | None = None  # None until the process listens

    @property
    def is_leader(self) -> bool:
        """Whether the node considers itself the leader."""
        return self.server is not None and self.server.services.cluster.is_leader()


class Cluster:
    """The nodes and everything around them. `rng` is for the decisions of faults and scenarios."""

    def __init__(self, seed: int, folder: Path, write_trace: Callable[[str], None] | None, node_count: int) -> None:
        self.seed = seed
        self.rng = self.create_rng("faults")
        self.network = Network(self.create_rng("network"))
        self.vault = Vault(SystemClock(), self.create_rng("storage"), self.trace)
        hosts = list(_NODE_HOSTS.items())[:node_count]
        self.nodes = [Node(name, host, self.create_client(host), folder / f"{name}-000") for name, host in hosts]
        self.config_overrides: dict[str, dict[str, Any]] = {}  # by section of config.yml
        self._write_trace = write_trace
        self._starts = 0
        self._nursery: trio.Nursery

    def create_rng(self, purpose: str) -> random.Random:
        """Return a generator that depends only on the seed and the purpose."""
        return random.Random(f"{self.seed} {purpose}")

    def create_client(self, host: str) -> httpx.AsyncClient:
        """Return a new client of a node's API, with its own cookies."""
        return httpx.AsyncClient(
            base_url=f"http://{host}:{API_PORT}",
            transport=HttpTransport(self.network),
            timeout=_CLIENT_TIMEOUT_SECONDS,
            trust_env=False,
        )

    def trace(self, event: str) -> None:
        """Add an event to the trace, if there is a trace."""
        if self._write_trace:
            self._write_trace(f"{trio.current_time():.3f} {event}")

    def get_node(self, host: str) -> Node:
        """Return the node on a host."""
        return next(node for node in self.nodes if node.host == host)

    def list_other_nodes(self, excluded: Node) -> list[Node]:
        """Return the two other nodes."""
        return [node for node in self.nodes if node is not excluded]

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run storage and all nodes while the block runs. The block starts when the cluster is healthy."""
        async with AsyncExitStack() as stack:
            self._nursery = await stack.enter_async_context(run_in_background())
            await self._nursery.start(self._serve_storage)
            for node in self.nodes:
                await stack.enter_async_context(node.client)
                self.write_config(node)
                self.start(node)
            await self.wait_until_healthy()
            yield

    @contextmanager
    def block(self, node: Node, ports: Sequence[int]) -> Iterator[None]:
        """Block some of a node's ports, in both directions, while the block runs. Clients still reach the node."""
        self.trace(f"fault: {node.name} loses the ports {list(ports)}")
        with self.network.block(node.host, *ports):
            yield
        self.trace(f"cluster: {node.name} regains the ports {list(ports)}")

    def write_config(self, node: Node) -> None:
        """Write a node's configuration files."""
        _write_config(node.folder, self.config_overrides)

    def start(self, node: Node) -> None:
        """Start a node that is down."""
        assert node.process is None
        self.trace(f"cluster: {node.name} starts")
        node.process = Process(node.host)
        contextvars.Context().run(self._nursery.start_soon, self._run_process, node, node.process)

    def crash(self, node: Node) -> None:
        """Kill a node instantly. The node's next process gets the files as they are now."""
        assert node.process is not None
        self.trace(f"fault: {node.name} crashes")
        node.process.has_crashed = True
        node.process.cancel_scope.cancel()
        node.process = None
        node.server = None
        self.network.close_ports(node.host)
        self._starts += 1
        node.folder = shutil.copytree(node.folder, node.folder.with_name(f"{node.name}-{self._starts:03}"))
        self.write_config(node)

    async def stop(self, node: Node) -> None:
        """Stop a node as SIGTERM does, and wait until the node has exited."""
        process = node.process
        assert process is not None
        self.trace(f"fault: {node.name} is told to stop")
        process.stopping.set()
        with trio.move_on_after(SHUTDOWN_TIMEOUT_SECONDS):
            await process.exited.wait()
        if not process.exited.is_set():
            raise ClusterStuckError(f"{node.name} did not stop within {SHUTDOWN_TIMEOUT_SECONDS:g} s")
        node.process = None
        node.server = None

    async def restart_from_storage(self) -> None:
        """Kill and start all nodes, which reveals changes that were lost in storage but not in the nodes' memory."""
        for node in self.nodes:
            self.crash(node)
        for node in self.nodes:
            self.start(node)
        await self.wait_until_healthy()

    async def wait_for_leader(self, candidates: Sequence[Node] = ()) -> Node:
        """Return the leader, as soon as one of the candidates leads. By default, all nodes are candidates."""
        with _fail_if_stuck("no leader was elected"):
            while True:
                for node in candidates or self.nodes:
                    if node.is_leader:
                        return node
                await trio.sleep(_POLL_SECONDS)

    async def wait_until_listening(self, node: Node) -> None:
        """Wait until a started node accepts requests."""
        with _fail_if_stuck(f"{node.name} did not start"):
            while node.server is None:  # noqa: ASYNC110 the node is observed from outside
                await trio.sleep(_POLL_SECONDS)

    async def wait_until_healthy(self) -> Node:
        """Wait until every node reports that a rolling restart may continue. Return the leader."""
        for node in self.nodes:
            await self.wait_until_listening(node)
            with _fail_if_stuck(f"{node.name} did not become ready"):
                while not (await node.client.get("/ready/rollout")).is_success:  # noqa: ASYNC110
                    await trio.sleep(_POLL_SECONDS)
        return await self.wait_for_leader()

    async def _serve_storage(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with self.network.listen((_STORAGE_HOST, STORAGE_PORT), self.vault.handle):
            task_status.started()
            await trio.sleep_forever()

    async def _run_process(self, node: Node, process: Process) -> None:
        current_process.set(process)
        flags = Flags(
            config_path=str(node.folder / "config.yml"),
            env_config_path=str(node.folder / ".env"),
            listen_address=f"{node.host}:{API_PORT}",
            ring_instance_id=node.name,
            ring_instance_addr=node.host,
            ring_instance_port=GOSSIP_PORT,
            ring_join_members=",".join(f"{other.host}:{GOSSIP_PORT}" for other in self.list_other_nodes(node)),
        )
        sources = ConfigSources.from_flags(flags, {})
        context = NodeContext.from_config(sources.load_config(), flags, sources, WakeupEvent())
        with process.cancel_scope:
            await app.run_node(context, process.stopping, partial(setattr, node, "server"))
        process.exited.set()


def run_scenario(
    scenario: Callable[[Cluster], Awaitable[T]], seed: int, write_trace: Callable[[str], None] | None = None
) -> T:
    """Run a scenario on a new, healthy cluster in virtual time, and return the scenario's result."""

    async def run_with_cluster(cluster: Cluster) -> T:
        async with cluster.open():
            return await scenario(cluster)

    return run_with_stopped_cluster(run_with_cluster, seed, write_trace, len(_NODE_HOSTS))


def run_with_stopped_cluster(
    scenario: Callable[[Cluster], Awaitable[T]], seed: int, write_trace: Callable[[str], None] | None, node_count: int
) -> T:
    """Run a scenario that configures the cluster, and then calls `Cluster.open`."""
    clock = MockClock(autojump_threshold=0)
    clock.jump(_START_TIME)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(seed, Path(folder), write_trace, node_count)
        with _replace_boundary(cluster), _log_to_trace(cluster):
            return trio.run(scenario, cluster, clock=clock)


async def run_concurrently(actions: Iterable[Callable[[], Awaitable[None]]]) -> None:
    """Start all actions at the same time, and return when all have finished."""
    async with trio.open_nursery() as nursery:
        for action in actions:
            nursery.start_soon(action)


@contextmanager
def _fail_if_stuck(problem: str) -> Iterator[None]:
    with trio.move_on_after(_RECOVERY_TIMEOUT_SECONDS) as waiting:
        yield
    if waiting.cancelled_caught:
        raise ClusterStuckError(f"{problem} within {_RECOVERY_TIMEOUT_SECONDS:g} s")


def _write_config(folder: Path, overrides: dict[str, dict[str, Any]]) -> None:
    config: dict[str, dict[str, Any]] = {
        "common": {
            "api_key_hash": hashlib.sha256(API_KEY.encode()).hexdigest(),
            "rootpath_certificate": str(folder / "data"),
            "ring_keys": ["c2ltdWxhdGVkIGdvc3NpcCBrZXksIDMyIGJ5dGVzLi4="],
        },
        "acme_server": {"url": ACME_SERVER_URL},
        "tls": {"allow_plain_http": True},  # the simulated network has no TLS
        "issuer": {ISSUER: {"ca_dir_url": "https://ca.test/directory", "http_challenge": "builtin"}},
        "storage": {
            "vault": {
                "url": f"https://{_STORAGE_HOST}:{STORAGE_PORT}",
                "role_id": "simulated",
                "secret_id": "simulated",
                "secret_engine": ENGINE,
                "certificate_prefix": "certificates",
                "token_prefix": "tokens",
            }
        },
    }
    for section, settings in overrides.items():
        config.setdefault(section, {}).update(settings)
    folder.mkdir(exist_ok=True)
    for name, text in (("config.yml", yaml.safe_dump(config)), (".env", "")):
        (folder / name).touch(mode=0o600)
        (folder / name).write_text(text)


@contextmanager
def _replace_boundary(cluster: Cluster) -> Iterator[None]:
    """Connect the product to the simulation, and make everything that it does depend only on the seed."""
    network = cluster.network
    entropy = cluster.create_rng("entropy")
    ca = _create_ca(cluster.create_rng("CA"))
    replacements = {
        "acme_manager.server.app.UdpTcpTransport": SimpleNamespace(bind=network.transport),
        "acme_manager.server.app.WebApplication": build_site,
        "acme_manager.server.app.serve_api": partial(_serve_api, network),
        "acme_manager.server.app.open_acme_issuer": lambda *_: nullcontext(ca),
        "acme_manager.server.app.register_process_tasks": lambda _deps: None,  # these tasks tune the garbage collector
        "acme_manager.server.app.random": SimpleNamespace(Random=lambda: random.Random(entropy.random())),
        "acme_manager.server.dns.solver_factory.DnsLookup": lambda _config: MemoryLookup({}),
        "acme_manager.common.storage.transport.create_client_tls_context": lambda _file: ssl.SSLContext(
            ssl.PROTOCOL_TLS_CLIENT
        ),
        "acme_manager.common.storage.transport.ProxyAwareHttpTransport": partial(HttpTransport, network),
        "acme_manager.common.util.clock.SystemClock.now": lambda _clock: get_virtual_date(),
        "acme_manager.common.util.concurrency._TIME_SLICE_SECONDS": math.inf,
        "httpx.AsyncHTTPTransport": partial(HttpTransport, network),
        "os.fsync": lambda _descriptor: None,
        "os.urandom": entropy.randbytes,
        "random._urandom": entropy.randbytes,
        "trio.open_tcp_stream": _fail_to_resolve,
        "acme_manager.server.http01.single_request.open_connection": _fail_to_resolve,
        "trio.socket.getaddrinfo": _fail_to_resolve,
        "trio.to_thread.run_sync": _run_without_thread,
    }
    with ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(mock.patch(target, replacement))
        stack.enter_context(mock.patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", new=True))
        stack.enter_context(mock.patch.object(scheduler, "_r", cluster.create_rng("scheduler")))
        yield


def get_virtual_date() -> datetime:
    """Return the true time of the simulation."""
    return _START_DATE + timedelta(seconds=trio.current_time() - _START_TIME)


def _create_ca(rng: random.Random) -> MemoryCa:
    async def delay_step(_step: str) -> None:
        await trio.sleep(rng.uniform(*_CA_STEP_SECONDS))

    ca = MemoryCa(delay_step)
    ca.now = get_virtual_date
    return ca


async def _serve_api(
    network: Network,
    application: Any,
    flags: Flags,
    *,
    stopping: trio.Event,
    task_status: trio.TaskStatus[Sequence[str]],
    **_tls_options: object,
) -> None:
    """Replace `run_http_server`: serve until `stopping` is set, and then finish the requests in progress."""
    address = (flags.ring_instance_addr, API_PORT)
    async with network.listen(address, partial(call_asgi_app, application)) as handlers:
        task_status.started([f"http://{flags.listen_address}"])
        await stopping.wait()
        handlers.relative_deadline = ConnectionTimeouts().drain


async def _fail_to_resolve(*_arguments: object, **_options: object) -> NoReturn:
    await trio.lowlevel.checkpoint()
    raise socket.gaierror(socket.EAI_NONAME, "the simulation has no host names")


async def _run_without_thread(function: Callable[..., T], *arguments: object, **_options: object) -> T:
    await trio.lowlevel.checkpoint()
    return function(*arguments)


@contextmanager
def _log_to_trace(cluster: Cluster) -> Iterator[None]:
    """Send the log of all running nodes to the trace."""

    def trace_log_line(_logger: object, level: str, fields: Any) -> NoReturn:
        process = current_process.get()
        if process is not None and not process.has_crashed and level != "debug":
            event = fields.pop("event")
            details = " ".join(f"{name}={value}" for name, value in fields.items())
            cluster.trace(f"{cluster.get_node(process.host).name}: {level}: {event} {details}")
        raise structlog.DropEvent

    previous = structlog.get_config()
    structlog.configure(processors=[structlog.processors.format_exc_info, trace_log_line])
    try:
        yield
    finally:
        structlog.configure(**previous)
