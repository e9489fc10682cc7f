"""`scripts/bench catalogue`: measures the cost of UI pages with very many certificates."""

from __future__ import annotations

import gc
import os
import random
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig, VaultConfig
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from acme_manager.domain.discovery.discovered import DiscoveredCertificate
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.activity.removed_hosts import RemovedHostTokens
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.monitoring.catalogue.catalogue import CatalogueRowCache, CertificateCatalogue
from acme_manager.server.services.monitoring.catalogue.row import SORT_KEYS
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery, correct_search_typos
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.bench.large_requests import Holds
from tests.bench.memory import for_each_certificate
from tests.bench.ring_start import memory_of
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import MovableClock, make_catalogue_deps, make_host_registry

_NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
_LIFE = timedelta(days=90)
_DAY = timedelta(days=1)
_OWNERS = 20
_IN_NODE = 20_000  # certificates, for the memory of a whole node
_SEEN: dict[str, Any] = {
    "issuer": "Let's Encrypt",
    "encryption": "ECDSA-256",
    "by": "nmap",
    "program": "nginx",
    "owner": "owner1",
    "begins": 1793000000,
    "ends": 1800000000,
    "since": 1795000000,
    "seen": 1795000000,
}
_ISSUERS = [IssuerConfig(name=name, ca_dir_url="https://ca.test/dir", http_challenge="kvring") for name in ("a", "b")]


Rows = list[tuple[str, str, str]]


async def bench_catalogue(certificates: int, rounds: int) -> None:
    """Print the CPU milliseconds of the queries behind the home page, the table and the inventory."""
    say(f"catalogue: {certificates} certificates of {_OWNERS} owners, of which one in fifty can't be renewed")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    clock = MovableClock(at=_NOW)
    shared = SingleNode()
    state = ClusterState(shared)
    vault = VaultConfig(url="http://127.0.0.1", role_id="", secret_id="", secret_engine="s", certificate_prefix="c")
    settings = Settings(
        Config(common=CommonConfig(), issuers={issuer.name: issuer for issuer in _ISSUERS}, vault=vault)
    )
    base = make_catalogue_deps(MemoryStorage(clock), shared, clock, settings, state)
    plans = RenewalPlanner(state, settings, clock)
    reports = make_host_registry(shared, clock)
    evaluator = HostEvaluator(state=state, reports=reports, plans=plans, clock=clock)
    hosts = HostIndexes(evaluator, state, reports, settings, clock)
    downloads = DownloadedCopies(base, CertificateFetchLog(base), reports)
    key_holders = KeyHolders(state, reports, RemovedHostTokens(base))
    row_cache = CatalogueRowCache(base, plans, reports, hosts, downloads, key_holders)
    catalogue = CertificateCatalogue(base, row_cache, plans, reports)
    state.loaded.set()
    chance = random.Random(1)
    rows = Rows()
    with state.subscribed(), catalogue.watch_state():
        numbers = list(range(certificates))
        chance.shuffle(numbers)  # they come in no order
        for number in numbers:
            _add(state, number, chance.random())
        rows.append(await _measured("first build", 1, lambda: catalogue.build_overview(ALL_CERTIFICATES)))
        for column in SORT_KEYS:
            rows.append(
                await _measured(f"a page sorted by {column}", rounds, _asks(catalogue, CatalogueQuery(sort=column)))
            )
        middle = certificates // 2
        for label, query in {
            "two words searched": CatalogueQuery(q="host1 example", sort="domain"),
            "the page in the middle": CatalogueQuery(sort="domain", offset=middle),
            "one issuer and one label": CatalogueQuery(traits={"issuer": "a"}, labels=(("team", "t1"),)),
        }.items():
            rows.append(await _measured(label, rounds, _asks(catalogue, query)))
        rows.append(await _measured("a page of one owner", rounds, _asks(catalogue, CatalogueQuery(), "owner3")))
        rows.append(await _measured("overview", rounds, lambda: catalogue.build_overview(ALL_CERTIFICATES)))
        rows.append(
            await _measured(
                "overview of one owner", rounds, lambda: catalogue.build_overview(CertificateAccessFilter("owner3"))
            )
        )
        for text in ("host1 example", "example", "hsot"):
            rows.append(await _measured(f"find '{text}' from anywhere", rounds, _finds(catalogue, text)))
        rows.append(await _measured("inventory", rounds, lambda: catalogue.build_crypto_inventory(ALL_CERTIFICATES)))
        keys = [key for key, _ in state.certificates.items()]

        async def update() -> None:
            key = chance.choice(keys)
            certificate = state.certificates.get(key)
            assert certificate is not None
            state.certificates.put(key, replace(certificate, updated_at=certificate.updated_at + 1))
            await catalogue.get_entry(certificate.id)

        rows.append(await _measured("one certificate changed and shown", 50 * rounds, update))
        size = await _add_others(base, certificates, rounds, rows)
    say(table([("what", "CPU ms", "longest step, ms"), *rows]))
    say(f"memory of a node for each certificate of others: {size} bytes")
    read, lived = await trio.to_thread.run_sync(for_each_certificate, _IN_NODE)
    say(f"memory of a leader for each certificate: {read} bytes; with what months leave: {lived}")


async def _add_others(base: NodeDeps, number: int, rounds: int, rows: Rows) -> int:
    """Measure page queries for as many discovered certificates, and return the bytes that each occupies."""
    discovery = DiscoveryInventory(base)
    (before, _) = memory_of(os.getpid())
    with discovery.watch_shared_map():
        for start in range(number):
            discovered = _SEEN | {
                "names": f"host{start}.example.com",
                "serial": f"{start:032x}",
                "place": f"host{start}:443",
            }
            record = DiscoveredCertificate(certificate=f"{start:012}", **discovered)
            base.ring.put(f"sighting/{record.key}", msgspec.json.encode(record))
        await discovery.refresh_notifications()
        size = round((memory_of(os.getpid())[0] - before) * 2**20 / number)

        async def change() -> None:
            base.ring.put(f"sighting/{record.key}", msgspec.json.encode(record))
            await discovery.list_visible_certificates(ALL_CERTIFICATES)

        rows.append(await _measured("others' certificates, one of them new", rounds, change))
        rows.append(await _measured("what is news about them", 1, discovery.refresh_notifications))
    return size


def _asks(
    catalogue: CertificateCatalogue, query: CatalogueQuery, owner: str | None = None
) -> Callable[[], Awaitable[object]]:
    return lambda: catalogue.query_page(CertificateAccessFilter(owner), query)


def _finds(catalogue: CertificateCatalogue, text: str) -> Callable[[], Awaitable[object]]:
    async def find() -> None:
        if not (await catalogue.search_certificates(ALL_CERTIFICATES, text, 8)).total:
            correct_search_typos(text, await catalogue.get_search_vocabulary(ALL_CERTIFICATES))

    return find


async def _measured(label: str, rounds: int, ask: Callable[[], Awaitable[object]]) -> tuple[str, str, str]:
    """Measure a query, excluding garbage collection, and return its table row."""
    spent = []
    holds = Holds()
    gc.disable()
    trio.lowlevel.add_instrument(holds)
    for _ in range(rounds):
        before = time.process_time()
        await ask()
        spent.append((time.process_time() - before) * 1000)
    trio.lowlevel.remove_instrument(holds)
    gc.enable()
    return label, spread(spent, 1), f"{holds.max_seconds * 1000:.1f}"


def _add(state: ClusterState, number: int, share: float) -> None:
    start = _NOW - _LIFE * 0.66 * share
    certificate = Certificate(
        owner=f"owner{number % _OWNERS}",
        issuer="b" if number % 3 else "a",
        domain=f"host{number}.example.com",
        san=f"www.host{number}.example.com",
        labels=f"team=t{number % 7},env=prod",
        fingerprint=f"{number:064x}",
        serial=f"{number:x}",
        encryption="ECDSA-256" if number % 4 else "RSA-2048",
        expires=format_go_time(start + _LIFE),
        issued_at=to_unix_milliseconds(start),
        days=90,
        quoted_csr=encode_quoted_text(f"{number:08}" * 110),  # as long as that of an EC key with a few names
    )
    key = certificate.id.key
    state.publish_certificate(certificate)
    if number % 50 == 0:
        renewal = RenewalState(leaf=certificate.fingerprint, failures=2, error="no such name", cause="dns", cure="time")
        state.renewals.put(key, replace(renewal, retry_at=_NOW + _DAY))


if __name__ == "__main__":
    trio.run(bench_catalogue, 50_000, 5)
