"""`scripts/bench event-loop`: measures the longest event loop stall in a cluster with very many certificates.

Two complete nodes run in this process, with in-memory storage and CA. A step is the code between two checkpoints of a
task, during which a node does nothing else. Steps are measured in CPU time, so other load has no effect.
"""

from __future__ import annotations

import gc
import logging
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import attrs
import httpx
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import Counter

from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import CommonConfig, Config, Flags, IssuerConfig
from acme_manager.common.errors import AcmeManagerError, StorageUnavailable
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.storage import keys
from acme_manager.common.storage.quiet_period import QuietPeriod
from acme_manager.common.storage.vault import AutoDeletionMonitor
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import PeriodicYielder, WakeupEvent, map_concurrently
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import (
    COMBINABLE_SCOPES,
    Token,
    encode_bearer_token,
    hash_secret,
    token_to_storage_record,
)
from acme_manager.domain.certificates.certificate import StoredCertificate, stored_certificate_to_json
from acme_manager.server import app
from acme_manager.server.ring.shared_map.store import TOMBSTONE_TTL_SECONDS
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer, IssuerRegistry
from acme_manager.server.services.runtime.dependencies import NodeContext
from tests.bench import machine
from tests.bench.figures import say, table
from tests.bench.large_requests import Holds
from tests.bench.ui_server import certificates
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.support.map_replicas import filled, write
from tests.support.program import free_port
from tests.support.tls import self_signed
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.harness import settings_with

_CA = IssuerConfig(name="test", ca_dir_url="https://ca.test/dir", http_challenge="kvring")
_THRESHOLDS = 10_000, 3  # as in cli/main.py
# the first has nearly all certificates
_OWNER = "team01"
_OTHER = "team03"
_DAY = 86400.0
_EXISTS = 409
_NO_LEADER = 503  # on a busy machine, a leader loses its lease now and then
_PAUSE = 0.1
_RESPONSE_TIMEOUT_SECONDS = 1800.0  # on a busy machine, a resync of 100,000 certificates takes about eight minutes
_HOSTS = ("127.0.0.1", "127.0.0.2")
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # not used; one for each request would take long to free
_ADMINS = (
    "/certificates",
    "/metrics?certificates=due",
    "/metrics",
    "/ratelimits",
    "/ready",
    "/ui/",
    "/ui/certificates",
    "/ui/certificates?q=host+example&sort=-domain",
    "/ui/certificates?owner=team03&label=env%3Dprod&sort=expires",
    "/ui/certificates-csv",
    "/ui/inventory",
    "/ui/cluster",
)
_OWNERS = (
    "/api/v1/certificate/metadata",
    "/api/v1/certificate/metadata?q=host&sort=-expires&limit=50",
    "/api/v1/events",
)


class Store(MemoryStorage):
    """In-memory storage with the extra methods that nodes need. Lists keys in small steps, like a real server."""

    deletions = AutoDeletionMonitor(Counter("deletions", "Never any", registry=None))
    get_server_certificate = bytes  # without TLS
    quiet_period = QuietPeriod()  # never active, as with external storage

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int, **_: object) -> int:
        """Accept the options of Vault's adapter; records are never packed."""
        return await super().put(key, value, expected=expected)

    async def check_health(self) -> None:
        """Do nothing: this storage is always available."""

    def get_last_denial(self) -> None:
        """Access is never denied."""

    async def check_permissions(self) -> dict[str, None]:
        """Report no missing permissions."""
        return {}

    async def fetch_secret_id_validity(self) -> None:
        """Report no secret ID lifetime."""

    def estimate_server_time(self, _within: float) -> None:
        """Report no storage time."""

    def get_pki_engine(self, _path: str) -> None:
        """Return no PKI engine: no issuer uses one."""

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        """The keys under a prefix."""
        keys = list[str]()
        turns = PeriodicYielder()
        for key in tuple(self._histories):
            if key.startswith(f"{prefix}/") and not (skip and key.startswith(f"{skip}/")):
                keys.append(key)
            await turns.yield_if_due()
        return keys

    @asynccontextmanager
    async def prepare_reconfiguration(self, *_configs: object) -> AsyncIterator[Any]:
        """The configuration does not change."""
        yield lambda: None


@attrs.frozen
class _Keeper:
    prepare_reconfiguration = Store.prepare_reconfiguration

    async def start(self, _config: Config) -> None:
        """Do nothing: the only issuer already exists."""


class Watch:
    """Records the longest event loop step of each scenario."""

    def __init__(self, *, with_garbage_collection: bool) -> None:
        self.seen: dict[str, Holds] = {}
        self._with_garbage_collection = with_garbage_collection

    @contextmanager
    def during(self, action: str) -> Iterator[None]:
        """Watch the event loop during a block."""
        holds = self.seen[action] = Holds()
        with ExitStack() as stack:
            trio.lowlevel.add_instrument(holds)
            stack.callback(trio.lowlevel.remove_instrument, holds)
            if not self._with_garbage_collection:
                gc.callbacks.append(holds.skip_garbage_collection)
                stack.callback(gc.callbacks.remove, holds.skip_garbage_collection)
            yield


async def measure_event_loop_stalls(number: int, *, with_garbage_collection: bool = True) -> dict[str, Holds]:
    """Run two nodes with the given number of certificates, and run every action that touches all certificates."""
    watch = Watch(with_garbage_collection=with_garbage_collection)
    store = Store(SystemClock())
    await _fill(store, number)
    thresholds = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_THRESHOLDS)
    try:
        async with nodes(store) as start:
            node = await start(0)
            with watch.during("a first node starts"):
                await _know(node, number)
            owner, limited = ({"Authorization": f"Bearer {encode_bearer_token(id, 's')}"} for id in ("t", "limited"))
            for who, headers, paths in (
                ("", owner, _OWNERS),
                (" for a limited token", limited, reversed(_OWNERS)),
                ("", ADMIN, _ADMINS),
            ):
                for path in paths:
                    with watch.during(path + who):
                        await _ask(node.urls[0], headers, "GET", path)
            for label, more in {"a preview": {"preview": True}, "an operation": {}}.items():
                with watch.during(label):
                    chosen = {"labels": ["app=a1"], **more}
                    await _ask(node.urls[0], ADMIN, "POST", "/api/v1/operations/renew", chosen)
            with watch.during("renewals and requests under way"):
                order = partial(_ask, node.urls[0], owner, "POST", "/api/v1/certificate")
                await map_concurrently(
                    order, [{"domain": f"new{index}.example", "issuer": _CA.name} for index in range(50)]
                )
            with watch.during("a comparison with storage"):
                await _compare(node)
            other = await start(1)
            with watch.during("another node joins"):
                await _know(other, number)
    finally:
        gc.set_threshold(*thresholds)
    copy = filled(number)
    for key in dict(copy.items()):
        write(copy, key, None)
    with watch.during("deletions are forgotten"):
        await trio.lowlevel.checkpoint()
        assert copy.purge_expired_tombstones(TOMBSTONE_TTL_SECONDS, is_reconciled_leader=True)
        await trio.lowlevel.checkpoint()
    return watch.seen


async def _fill(store: Store, number: int) -> None:
    now = SystemClock().now()
    with TemporaryDirectory() as folder:
        pem = self_signed(Path(folder))[0].read_text()
    for made in certificates(number, now):
        certificate = made if made.owner == _OTHER else replace(made, owner=_OWNER)
        secret = stored_certificate_to_json(StoredCertificate(certificate=certificate, cert=pem, ca_issuer=pem))
        await store.put(keys.build_certificate_path("certificates", certificate.id), secret, expected=0)
    token = Token(id="t", token_hash=hash_secret("s"), username=_OWNER, scope=COMBINABLE_SCOPES)
    limited = attrs.evolve(token, id="limited", domains=("host*",), issuers=("t*",), limits_reading=True)
    for each in (token, limited):
        await store.put(keys.build_token_path("tokens", _OWNER, each.id), token_to_storage_record(each), expected=0)


@asynccontextmanager
async def nodes(store: Store) -> AsyncIterator[Callable[[int], Awaitable[app.RunningServer]]]:
    """Yield a function that starts a cluster node."""
    port = free_port()
    settings = settings_with(CommonConfig(api_key_hash=hash_secret("admin")), _CA)

    @asynccontextmanager
    async def open_vault(*_: object, **__: object) -> AsyncIterator[Store]:
        yield store

    def make_issuer_pool(
        _context: NodeContext,
        _vault: object,
        _ring: object,
        _solvers: object,
        own: dict[str, ChallengeSolver],
        _: object,
        **_options: object,
    ) -> tuple[_Keeper, IssuerRegistry]:
        ca = MemoryCa()
        challenges = own["kvring"]
        ca.now = SystemClock().now
        issuers = {_CA.name: ConfiguredIssuer(_CA, ca)}
        return _Keeper(), IssuerRegistry(issuers, http_solver=lambda *_: challenges, dns_solver=lambda *_: challenges)

    async def run(number: int, *, task_status: trio.TaskStatus[app.RunningServer]) -> None:  # noqa: ASYNC128 the node calls it
        flags = Flags(
            listen_address=f"{_HOSTS[number]}:0",
            advertise_url=f"http://{_HOSTS[number]}",
            ring_instance_id=f"n{number}",
            ring_instance_addr=_HOSTS[number],
            ring_instance_port=port,
            ring_join_members=",".join(f"{host}:{port}" for host in _HOSTS),
            check_config_interval=_DAY,
        )
        context = NodeContext.from_config(settings.config, flags, ConfigSources.from_flags(flags, {}), WakeupEvent())
        await app.run_node(context, trio.Event(), task_status.started)

    with patch.multiple(app, open_vault=open_vault, make_issuer_pool=make_issuer_pool):
        async with trio.open_nursery() as nursery:
            yield partial(nursery.start, run)
            nursery.cancel_scope.cancel()


async def _know(node: app.RunningServer, number: int) -> None:
    """Wait until a node has all certificates, and rows for its pages."""
    while True:
        with suppress(StorageUnavailable):
            if (await node.services.monitoring.catalogue.certificates.build_overview(ALL_CERTIFICATES)).total >= number:
                return
        await trio.sleep(_PAUSE)


async def _compare(node: app.RunningServer) -> None:
    with trio.fail_after(_RESPONSE_TIMEOUT_SECONDS):
        while True:
            with suppress(AcmeManagerError):  # there was no leader for a moment
                await node.services.resync()
                return
            await trio.sleep(_PAUSE)


async def _ask(url: str, headers: dict[str, str], method: str, path: str, json: object = None) -> None:
    ask = partial(
        httpx.request,
        method,
        url + path,
        headers=headers,
        json=json,
        timeout=_RESPONSE_TIMEOUT_SECONDS,
        trust_env=False,
        verify=_TLS,
    )
    with trio.fail_after(_RESPONSE_TIMEOUT_SECONDS):
        response = await trio.to_thread.run_sync(ask)
        while response.status_code == _NO_LEADER:
            await trio.sleep(_PAUSE)
            response = await trio.to_thread.run_sync(ask)
            if response.status_code == _EXISTS:  # the leader that was lost had begun with it
                return
    response.raise_for_status()


async def bench_event_loop(number: int) -> None:
    """Print the longest event loop step of each scenario."""
    say(f"event loop: two nodes with {number} certificates; the longest time in which one does nothing else")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    seen = await measure_event_loop_stalls(number)
    rows = [(label, f"{holds.max_seconds * 1000:.1f}", holds.task.rpartition(".")[2]) for label, holds in seen.items()]
    say(table([("what", "CPU ms", "task"), *rows]))


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    trio.run(bench_event_loop, int(sys.argv[1]))
