"""A complete in-memory node: the real services, with in-memory storage and a CA that signs immediately."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import CommonConfig, Config, DnsConfig, Flags, IssuerConfig, VaultConfig
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token, hash_secret
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS, TokenBucketLimit
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.acme_server.clients import AcmeClientRegistry
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.plugin import DnsPluginDescriptionCache
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http01.name_challenge import ChallengeAnswer, Responder
from acme_manager.server.http01.reachability import ReachabilityResult
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.activity.counters import CertificateEventCounter
from acme_manager.server.services.audit.log import AuditLog, AuditMetrics
from acme_manager.server.services.audit.subjects import AuditSubjects
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.collections.synchronizer import CollectionDeps
from acme_manager.server.services.features.bulk_operations.actions import BulkOperations
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer, IssuerRegistry
from acme_manager.server.services.issuers.renewability_monitor import RenewabilityMonitor
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver, HttpSolverFactory, NullSolver
from acme_manager.server.services.leader.reconciler import StorageReconciler
from acme_manager.server.services.leader.wiring import LeaderServices
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.limits.order_limits import OrderRateLimiter
from acme_manager.server.services.orders.issuing import IssuanceService
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.background_tasks import WorkerRunTracker
from acme_manager.server.services.runtime.dependencies import NodeContext, NodeDeps
from acme_manager.server.services.runtime.jobs import JobRunner
from acme_manager.server.services.settings import ConfigSubscriber, Settings
from acme_manager.server.services.state.access_changes import AccessChangeLog
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.wiring import Services, make_node_deps, make_services
from acme_manager.server.storage_upgrade.wiring import UpgradeServices, build_upgrade_services
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
ALICE = Token(id="t-alice", token_hash=hash_secret("s"), username="alice", scope=COMBINABLE_SCOPES)


def settings_with(common: CommonConfig, *issuers: IssuerConfig) -> Settings:
    vault = VaultConfig(
        url="http://127.0.0.1",
        role_id="",
        secret_id="",
        secret_engine="secret",
        certificate_prefix="certificates",
        token_prefix="tokens",
    )
    return Settings(Config(common=common, issuers={issuer.name: issuer for issuer in issuers}, vault=vault))


def with_limits(settings: Settings, preset: str, issuer: str = "test", **configured: TokenBucketLimit) -> Settings:
    """Give an issuer the limits of a preset, and `configured` limits, which are enforced."""
    limited = attrs.evolve(settings.issuers[issuer], limits=attrs.evolve(RATE_LIMIT_PRESETS[preset], **configured))
    settings.apply_config(attrs.evolve(settings.config, issuers={**settings.issuers, issuer: limited}))
    return settings


class FixedClock:
    def now(self) -> datetime:
        return NOW

    def certainly_passed_time(self) -> datetime:
        return NOW


@attrs.define
class MovableClock:
    """A clock that a test sets. `at` is the true time, and `ahead` is the clock's error."""

    at: datetime = NOW
    ahead: timedelta = timedelta()

    def now(self) -> datetime:
        return self.at + self.ahead

    def certainly_passed_time(self) -> datetime:
        return self.at


def unreachable_dns(**options: Any) -> DnsSolverFactory:
    """The DNS of a host that reaches no resolver."""
    return DnsSolverFactory(DnsConfig(resolvers=(("127.0.0.1", 1),)), {}, DnsMetrics(CollectorRegistry()), **options)


async def fake_http01_probe(name: str, addresses: Sequence[str], redirect_targets: object) -> ReachabilityResult:
    """Simulate the HTTP-01 probe without contacting any address."""
    if "elsewhere" in name:
        return ReachabilityResult(False, "it leads to another one", Http01Fault.NO_ROUTE)
    return ReachabilityResult(True, f"{addresses[-1]} leads to this server")


async def fake_name_challenge_probe(name: str, address: str, _challenge: object) -> ChallengeAnswer:
    """Simulate the request for a host's challenge. Every name without "elsewhere" reaches the host that asks."""
    return ChallengeAnswer(Responder.OTHER if "elsewhere" in name else Responder.HOST, f"{address} has answered")


async def always_healthy() -> None:
    """Pass the storage health check."""


async def _is_usable_apprise_url(url: str) -> bool:
    """Stand in for Apprise, whose process takes a second to start."""
    return "unusable" not in url


def make_partial_deps(
    storage: Storage, cluster: SingleNode, clock: Clock, settings: Settings, state: ClusterState | None = None
) -> NodeDeps:
    """Return the subset of NodeDeps that the authentication services need."""
    context = SimpleNamespace(settings=settings, is_usable_apprise_url=_is_usable_apprise_url)
    fields = {"context": context, "clock": clock, "certificate_prefix": "certificates", "token_prefix": "tokens"}
    base = SimpleNamespace(
        settings=settings, storage=storage, ring=cluster, state=state or ClusterState(cluster), **fields
    )
    base.access_changes = AccessChangeLog(storage, cluster, base.state, "certificates")
    collection_deps = CollectionDeps(
        cluster=cluster, state=base.state, change_log=base.access_changes, clock=clock, report_undestroyed=AsyncMock()
    )
    base.collections = CollectionRegistry(storage, "certificates", collection_deps)
    cluster.subscriptions.enter_context(base.collections.subscribed())
    base.is_test_copy = False
    base.references = base.collections.references

    return cast("NodeDeps", base)


def make_host_registry(cluster: SingleNode, clock: Clock) -> HostReportRegistry:
    """Return a node's registry of host reports, on empty storage."""
    deps = make_partial_deps(MemoryStorage(clock), cluster, clock, settings_with(CommonConfig()))
    return HostReportRegistry(cluster, clock, deps.collections, deps.state.serials)


def make_catalogue_deps(
    storage: Storage, cluster: SingleNode, clock: Clock, settings: Settings, state: ClusterState
) -> NodeDeps:
    """Return the subset of NodeDeps that the catalogue needs. Every challenge has a solver."""
    deps = make_partial_deps(storage, cluster, clock, settings, state)
    issuers = IssuerRegistry(
        {name: ConfiguredIssuer(config, MemoryCa()) for name, config in settings.issuers.items()},
        http_solver=lambda *_: NullSolver(),
        dns_solver=lambda *_: NullSolver(),
    )
    deps.issuers = issuers
    deps.renewability = RenewabilityMonitor(settings, state, issuers, unreachable_dns(), clock)
    return deps


def worker_runs(cluster: SingleNode | None = None, clock: Clock | None = None) -> WorkerRunTracker:
    cluster = cluster or SingleNode()
    return WorkerRunTracker(cluster, clock or FixedClock(), CollectorRegistry())


def worker_metrics(registry: CollectorRegistry) -> WorkerRunTracker:
    return WorkerRunTracker(SingleNode(), FixedClock(), registry)


def audit_on(
    cluster: SingleNode | None = None,
    storage: Storage | None = None,
    clock: Clock | None = None,
    registry: CollectorRegistry | None = None,
    folder: Path | None = None,
) -> AuditLog:
    cluster, clock = cluster or SingleNode(), clock or FixedClock()
    settings = settings_with(CommonConfig(rootpath_certificate=folder))
    base = make_partial_deps(storage or MemoryStorage(clock), cluster, clock, settings)
    return AuditLog(base, AuditMetrics(registry or CollectorRegistry()), AuditSubjects(base, lambda _account: ""))


@attrs.frozen(kw_only=True)
class Harness:
    base: NodeDeps
    acme_clients: AcmeClientRegistry
    cluster: SingleNode
    services: Services
    budgets: CaRateLimitBudgets
    storage: MemoryStorage
    ca: MemoryCa
    state: ClusterState
    issuing: IssuanceService
    certificates: CertificateService
    removal: DeletionService
    operations: BulkOperations
    tokens: Tokens
    audit: AuditLog
    challenges: BuiltinHttpSolver
    progress: IssuanceStepPublisher
    counters: CertificateEventCounter
    rate_limits: OrderRateLimiter
    registry: CollectorRegistry
    jobs: JobRunner
    reconciler: StorageReconciler
    leader: LeaderServices
    upgrade: UpgradeServices
    issuer_health: IssuerHealthRegistry


def make_memory_deps(
    storage: MemoryStorage,
    cluster: SingleNode,
    clock: Clock,
    ca: MemoryCa,
    challenges: BuiltinHttpSolver,
    *,
    common: CommonConfig | None = None,
    spool: Path | None = None,
    fallback: Mapping[str, MemoryCa] | None = None,
    lookup: MemoryLookup | None = None,
    flags: Flags | None = None,
) -> NodeDeps:
    """Return the dependencies of a node whose adapters are all in memory."""
    fallback = fallback or {}
    registry = CollectorRegistry()
    config = IssuerConfig(
        name="test", ca_dir_url="https://ca.test/dir", http_challenge="kvring", fallback=tuple(fallback)
    )
    others = [IssuerConfig(name=name, ca_dir_url="https://b.test/dir", http_challenge="kvring") for name in fallback]
    bare = IssuerConfig(name="bare", ca_dir_url="https://ca.test/dir")
    common = attrs.evolve(common or CommonConfig(), api_key_hash=hash_secret("admin"), rootpath_certificate=spool)
    settings = settings_with(common, config, bare, *others)
    state = ClusterState(cluster)
    solvers = unreachable_dns(find_confusable_owners=OwnerDirectory(state, settings).find_similar_owners)
    issuers = IssuerRegistry(
        {issuer.name: ConfiguredIssuer(issuer, fallback.get(issuer.name, ca)) for issuer in (config, bare, *others)},
        http_solver=HttpSolverFactory(
            builtin_solvers={"kvring": challenges}, settings=settings, clock=clock
        ).get_solver,
        dns_solver=lambda _name, _owner: challenges,
        dns=solvers,
    )
    runner = PluginRunner(PluginMetrics(registry), clock)
    if lookup or fallback:
        solvers.lookup = lookup or MemoryLookup({})
    context = NodeContext(
        flags=flags or Flags(cleanup=True),
        sources=ConfigSources.from_flags(Flags(), {}),
        settings=settings,
        registry=registry,
        clock=clock,
        plugins=runner,
        descriptions=DnsPluginDescriptionCache(runner),
        issuer_health=IssuerHealthRegistry(clock, registry),
        hangup=WakeupEvent(),
        issuers_changed=WakeupEvent(),
        is_usable_apprise_url=_is_usable_apprise_url,
        probe_http01=fake_http01_probe,
        probe_name_challenge=fake_name_challenge_probe,
    )
    return make_node_deps(context, storage, cluster, state, issuers, solvers)


@asynccontextmanager
async def open_harness(
    storage: MemoryStorage | None = None,
    *,
    before: Callable[[str], Awaitable[None]] | None = None,
    common: CommonConfig | None = None,
    ca: MemoryCa | None = None,
    spool: Path | None = None,
    load: bool = True,
    lead: bool = True,
    clock: Clock | None = None,
    fallback: Mapping[str, MemoryCa] | None = None,
    lookup: MemoryLookup | None = None,
    cluster: SingleNode | None = None,
    flags: Flags | None = None,
) -> AsyncIterator[Harness]:
    """Run a node. `fallback` has the fallback CAs of the issuer `test`; `lookup` provides the CAA records."""
    storage = storage or MemoryStorage(FixedClock())
    cluster, clock = cluster or SingleNode(), clock or FixedClock()
    ca = ca or MemoryCa(before)
    challenges = BuiltinHttpSolver(cluster, cluster.is_leader)
    base = make_memory_deps(
        storage,
        cluster,
        clock,
        ca,
        challenges,
        common=common,
        spool=spool,
        fallback=fallback,
        lookup=lookup,
        flags=flags,
    )
    state, issuers, context = base.state, base.issuers, base.context
    acme_clients = AcmeClientRegistry(base)
    made = make_services(base, challenges, acme_clients, storage_health=always_healthy)
    upgrade = build_upgrade_services(base, made)

    def open_stored_issuers(changed) -> None:
        from_file = {name: entry for name, entry in issuers._issuers.items() if not entry.config.is_stored}
        stored = {name: ConfiguredIssuer(issuer, ca) for name, issuer in changed.issuers.items() if issuer.is_stored}
        issuers.replace_all(from_file | stored)

    made.services.issuer_settings.store.components.append(ConfigSubscriber(open_stored_issuers))
    made.services.health.checker.rollout_error = None  # a real node clears it when it has joined its cluster
    services = made.services
    with base.tasks.subscribed():
        harness = Harness(
            base=base,
            acme_clients=acme_clients,
            cluster=cluster,
            services=services,
            budgets=services.limits.budgets,
            storage=storage,
            ca=ca,
            state=state,
            issuing=services.orders.issuing,
            certificates=services.certificates.actions,
            removal=services.certificates.deletion,
            operations=services.features.bulk.operations,
            tokens=services.access.tokens,
            audit=services.audit,
            challenges=challenges,
            progress=services.activity.progress,
            counters=services.activity.counters,
            rate_limits=services.limits.rate_limits,
            registry=context.registry,
            jobs=base.jobs,
            reconciler=made.leader.reconciler,
            leader=made.leader,
            upgrade=upgrade,
            issuer_health=context.issuer_health,
        )
        async with (
            run_in_background(services.activity.attempts.publish_slow_steps_forever) if lead else nullcontext(),
            harness.jobs.open() if lead else nullcontext(),
        ):
            if load:
                await harness.reconciler.take_over_as_leader()
                state.announce_load_complete(cluster.get_latest_stamp())
            yield harness
    if isinstance(storage, MemoryStorage):
        undeclared = storage.list_keys_of_no_kind(base.certificate_prefix)
        assert not undeclared, f"declare a collection for {undeclared}"


def preflight(harness: Harness, dns: DnsSolverFactory | None = None, **changes: Any) -> PreflightChecker:
    """Return a preflight checker for a node with `changes`. By default, it reaches no resolver."""
    return attrs.evolve(
        harness.services.preflight, deps=attrs.evolve(harness.base, **changes), dns=dns or unreachable_dns()
    )


def certificate_params(**changes: Any) -> CertificateParams:
    return attrs.evolve(CertificateParams(domain="example.com", issuer="test"), **changes)


def token_params(**changes: Any) -> TokenParams:
    return attrs.evolve(TokenParams(username="bob", scope=("read",)), **changes)
