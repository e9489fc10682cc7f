"""Runs the server from start to stop, opening all components in the order of their dependencies.

A node that must stop first hands over its leaderships, while it still serves requests. The shutdown order is then the
reverse of the nesting: the API completes the requests in flight and stops, then the jobs stop, then the issuers, then
storage. The signal handler stops last.
"""

from __future__ import annotations

import os
import random
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import attrs
import httpx
import msgspec
import structlog
import trio

from acme_manager.common.config.address import join_host_port, parse_listen_address
from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import VAULT_PKI, Config, Flags, IssuerConfig, VaultConfig
from acme_manager.common.errors import make_flag_error
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.ports.issuance import Issuer
from acme_manager.common.ports.storage import SERVER_READ_CONNECTIONS
from acme_manager.common.storage import keys
from acme_manager.common.storage.guarded import GuardedStorage
from acme_manager.common.storage.login import VaultCredentialCache
from acme_manager.common.storage.markers import StorageMarkers
from acme_manager.common.storage.packing import PackingStorage
from acme_manager.common.storage.quiet_period import QuietPeriod
from acme_manager.common.storage.vault import VaultStorage, open_vault
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.cluster.copy_mode import TEST_COPY_NOTICE
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.acme_server.clients import AcmeClientRegistry
from acme_manager.server.acme_server.server import create_acme_server
from acme_manager.server.asgi import WebApplication
from acme_manager.server.dns.credentials import DnsCredentialsReader
from acme_manager.server.dns.registry import DnsProviderRegistry, create_provider_sources
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http_server.app import ApiLimits
from acme_manager.server.http_server.forwarding.forward import (
    ForwardingTimeouts,
    LeaderForwarder,
    open_leader_forwarder,
)
from acme_manager.server.http_server.listener.server import build_ring_settings
from acme_manager.server.http_server.listener.server import run_http_server as serve_api
from acme_manager.server.http_server.tls.certificate_order import ApiCertificateInstaller, register_tls_tasks
from acme_manager.server.http_server.tls.contexts import LOOPBACK_NAMES, ServerTlsManager
from acme_manager.server.issuance.account_store import AccountStorageLocation
from acme_manager.server.issuance.issuer import open_acme_issuer
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.ring.fence_store import FenceRecordStore
from acme_manager.server.ring.node import Ring, open_ring
from acme_manager.server.ring.settings import get_ring_keys, list_local_addresses, resolve_ring_address
from acme_manager.server.ring.transport import UdpTcpTransport
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.backup.status import can_make_backups
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.issuer_settings.wiring import register_initial_entries_import
from acme_manager.server.services.issuers.issuers import IssuerPool, IssuerRegistry
from acme_manager.server.services.issuers.solvers import (
    BuiltinHttpSolver,
    DnsChallengeMethods,
    HttpSolverFactory,
    TlsAlpnSolver,
)
from acme_manager.server.services.node_checks.checks import register_clock_monitor, register_external_storage_monitors
from acme_manager.server.services.node_checks.rollout import StorageReachability, track_rollout_readiness
from acme_manager.server.services.runtime.dependencies import NodeContext, NodeDeps
from acme_manager.server.services.runtime.node_name import get_data_folder
from acme_manager.server.services.runtime.readiness import HealthCheck, NodeHealthChecker
from acme_manager.server.services.runtime.storage import exchange_hosts_with_free_disk_space, run_embedded_storage
from acme_manager.server.services.settings import ConfigSubscriber, Reconfigurable
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.wiring import NodeParts, Services, make_node_deps, make_services
from acme_manager.server.storage_upgrade.upgrade import stop_beside_older_nodes
from acme_manager.server.storage_upgrade.wiring import build_upgrade_services
from acme_manager.server.workers.config_watcher import register_config_watcher
from acme_manager.server.workers.leader import register_leader_term
from acme_manager.server.workers.process import handle_process_signals, register_process_tasks, report_status_to_systemd

if TYPE_CHECKING:
    from acme_manager.server.embedded_storage.supervisor import OpenBaoSupervisor


@asynccontextmanager
async def open_cluster_membership(
    context: NodeContext, storage: VaultStorage, embedded: OpenBaoSupervisor | None
) -> AsyncIterator[Ring]:
    """Start this node's gossip and leader election.

    Raises ConfigInvalid if listening on the gossip address fails, and Conflict beside nodes that are too old.
    """
    config = context.settings.config
    markers = (embedded.markers if embedded else None) or StorageMarkers.from_config(config, context.flags)

    def awaits_upgrade_backup() -> bool:
        return can_make_backups(context.settings.config) and context.upgrade_backup.delays_format_switch()

    settings = attrs.evolve(
        build_ring_settings(config, context.flags),
        is_format_switch_delayed=awaits_upgrade_backup,
        data_folder=get_data_folder(config),
    )
    if embedded and embedded.address:
        settings = attrs.evolve(
            settings, storage_host=embedded.address.host, get_storage_hosts=embedded.get_member_hosts
        )
    prefix = config.vault.certificate_prefix
    try:
        bound_transport = UdpTcpTransport.bind(*settings.address.bind)
    except OSError as error:
        address = join_host_port(*settings.address.bind)
        message = f"cluster gossip can't listen on {address} (--ring.instance-port): {error}"
        raise make_flag_error("--ring.instance-addr", message) from error
    fences = FenceRecordStore(
        storage,
        keys.FENCE.build_path(prefix),
        keys.IDENTITY.build_path(prefix),
        keys.GOSSIP_KEY.build_path(prefix),
        location=_describe_storage_location(config.vault, settings.address.host),
        token_path=keys.strip_slashes(config.vault.token_prefix),
        explain_why_not_to_start_empty=markers.explain_why_not_to_start_empty,
        is_quiet=storage.quiet_period.is_active,
    )
    with bound_transport as transport:
        async with (
            open_ring(
                settings,
                transport=transport,
                fences=fences,
                clock=context.clock,
                rng=random.Random(),  # noqa: S311 spreads load, not used for secrets
                registry=context.registry,
                on_forget=embedded.schedule_node_removal if embedded else lambda _host: None,
            ) as ring,
            run_in_background(
                partial(
                    markers.keep_current,
                    lambda: "" if ring.storage.error or ring.storage.awaits_conversion else ring.storage.storage_id,
                    ring.storage.get_data_format,
                ),
                partial(stop_beside_older_nodes, ring.storage),
            ),
        ):
            yield ring


def list_own_host_names(flags: Flags) -> list[str]:
    """Return the names and addresses by which clients can reach this host.

    Of the IPv6 addresses, only the advertised one is included, because others may be temporary.
    """
    listen_host = parse_listen_address(flags.listen_address)[0]
    listens_on_all_addresses = listen_host in {None, "0.0.0.0", "::"}  # noqa: S104 it is not bound here
    configured_names = [urlsplit(flags.advertise_url).hostname, resolve_ring_address(flags).host, socket.gethostname()]
    listen_addresses = (
        sorted(str(address) for address in list_local_addresses() if address.version == 4)
        if listens_on_all_addresses
        else [listen_host]
    )
    configured_names += [name.strip() for name in flags.self_signed_names.split(",")]
    return list(dict.fromkeys(name for name in (*configured_names, *listen_addresses, *LOOPBACK_NAMES) if name))


def _describe_storage_location(vault: VaultConfig, host: str) -> str:
    """Describe the location of storage for messages. `host` is the address of this node."""
    if vault.socket:
        return f"embedded storage, seen by {host}"
    url = httpx.URL(vault.url).copy_with(username="", password="")  # credentials are not needed to identify it
    engine, *paths = (part.strip("/") for part in (vault.secret_engine, vault.certificate_prefix, vault.token_prefix))
    location = f"{str(url).rstrip('/')} {' and '.join(f'{engine}/{path}' for path in paths)}"
    return location + (f" in the namespace {vault.namespace}" if vault.namespace else "")


def make_dns_solvers(context: NodeContext, storage: VaultStorage, ring: Ring, state: ClusterState) -> DnsSolverFactory:
    """Create the DNS solvers, which orders and preflight checks share."""
    return DnsSolverFactory.from_config(
        context.settings.config,
        context.registry,
        DnsProviderRegistry(create_provider_sources(context.plugins, context.descriptions)),
        secrets=DnsCredentialsReader(storage),
        is_leader=ring.is_leader,
        find_confusable_owners=OwnerDirectory(state, context.settings).find_similar_owners,
    )


def make_issuer_pool(
    context: NodeContext,
    vault: VaultStorage,
    ring: Ring,
    solvers: DnsSolverFactory,
    builtin_solvers: Mapping[str, ChallengeSolver],
    nursery: trio.Nursery,
    *,
    get_collections: Callable[[], CollectionRegistry],
) -> tuple[IssuerPool, IssuerRegistry]:
    """Create the pool that opens the configured CAs and follows configuration changes, and its registry.

    `builtin_solvers` are the methods of `http_challenge` that the nodes answer themselves. `get_collections` is
    called only after the pool has started, because the node's dependencies need the pool first.
    """

    storage = GuardedStorage(PackingStorage(vault), ring.storage)
    built_in = context.settings.config.embedded is not None

    @cache
    def get_private_ca(path: str) -> EnginePrivateCa:
        return EnginePrivateCa(
            path,
            vault.get_pki_engine(path),
            PrivateCaRecords(get_collections()),
            context.clock,
            built_in=built_in,
        )

    def open_configured_issuer(config: IssuerConfig, server_config: Config) -> AbstractAsyncContextManager[Issuer]:
        if config.type == VAULT_PKI:
            metrics = IssuanceMetrics.for_registry(context.registry)
            ca = get_private_ca(config.engine)
            return nullcontext(PkiIssuer(config, ca.engine, metrics, context.clock, ca, built_in=built_in))
        key = keys.ACCOUNT.build_path(server_config.vault.certificate_prefix, config.name)
        accounts = AccountStorageLocation(storage, key)
        return open_acme_issuer(
            config, server_config.common, server_config.environ, context.registry, context.clock, accounts
        )

    methods = DnsChallengeMethods(solvers, context.settings, context.clock)
    responders = HttpSolverFactory(builtin_solvers=builtin_solvers, settings=context.settings, clock=context.clock)
    issuers = IssuerRegistry(
        {},
        http_solver=responders.get_solver,
        dns_solver=methods.create_solver,
        dns=solvers,
    )
    pool = IssuerPool(
        nursery,
        issuers,
        open_configured_issuer,
        on_replaced=context.issuer_health.forget,
        on_closed=IssuanceMetrics.for_registry(context.registry).remove_issuer_metrics,
    )
    return pool, issuers


_HEALTH_CHECK_INTERVAL_SECONDS = 10.0
_HANDOVER_TIMEOUT_SECONDS = 30.0  # leaves time for the rest of the shutdown (workers/process.py)
_REFUSED_LOGIN_FILE_NAME = "refused-login.json"
_log = structlog.get_logger(__name__)


class RunningServer(msgspec.Struct, frozen=True):
    """A server that accepts requests."""

    urls: Sequence[str]
    services: Services
    stopping: trio.Event


async def run_server_until_signal(
    config: Config,
    flags: Flags,
    *,
    sources: ConfigSources | None = None,
    on_started: Callable[[RunningServer], None] | None = None,
) -> None:
    """Run a node until a signal stops it, also during start-up. An error is raised as itself, not in a group.

    `sources` are where the configuration is read from while the node runs; by default, the files that the flags
    specify.
    """
    stopping = trio.Event()
    reload_requested = WakeupEvent()
    context = NodeContext.from_config(
        config, flags, sources or ConfigSources.from_flags(flags, os.environ), reload_requested
    )
    listening = trio.Event()
    node_scope = trio.CancelScope()

    def notify_started(running: RunningServer) -> None:
        listening.set()
        if on_started is not None:
            on_started(running)

    async def cancel_if_stopped_during_startup() -> None:
        """Cancel a node that must stop before it listens: no request is waiting for a response."""
        await stopping.wait()
        if not listening.is_set():
            node_scope.cancel(reason="a signal has ended the start")

    async with run_in_background(cancel_if_stopped_during_startup) as nursery:
        await nursery.start(handle_process_signals, stopping, reload_requested, context.systemd)
        with node_scope:
            await run_node(context, stopping, notify_started)


def _audit_snapshot(audit: AuditLog, file: Path) -> None:
    """Record in the audit log that embedded storage has saved a snapshot."""
    audit.record_action(
        actor=SYSTEM_ACTOR, action="storage.snapshot", subject=Ref(kind=ObjectKind.FILE, name=str(file))
    )


async def run_node(context: NodeContext, stopping: trio.Event, on_started: Callable[[RunningServer], None]) -> None:
    """Run a node until `stopping` is set, without handling signals."""
    settings = context.settings
    flags = context.flags
    if settings.common.test_copy:
        _log.warning(TEST_COPY_NOTICE)
    tls = ServerTlsManager(flags, settings.config.tls, list_own_host_names(flags), context.clock)
    tls_order = ApiCertificateInstaller(tls=tls, settings=settings)
    tls_order.install_local_copy()
    folder = settings.common.rootpath_certificate
    async with (
        run_embedded_storage(settings.config, flags, context.registry) as embedded,
        open_vault(
            settings.vault,
            context.registry,
            credential_cache=VaultCredentialCache(folder / _REFUSED_LOGIN_FILE_NAME if folder else None),
            read_connections=SERVER_READ_CONNECTIONS,
            quiet_period=QuietPeriod(embedded.is_only_member) if embedded else None,
        ) as storage,
        open_cluster_membership(context, storage, embedded) as ring,
        run_in_background() as issuer_nursery,
        open_leader_forwarder(
            ring, tls, lambda: ForwardingTimeouts(response=settings.common.cert_timeout + 30), context.pauses
        ) as forwarder,
    ):
        state = ClusterState(ring)
        solvers = make_dns_solvers(context, storage, ring, state)
        http = BuiltinHttpSolver(ring, ring.is_leader)
        tls_alpn = TlsAlpnSolver(ring, ring.is_leader)
        issuer_pool, issuers = make_issuer_pool(
            context,
            storage,
            ring,
            solvers,
            {STORED_BUILTIN: http, "tls-alpn-01": tls_alpn},
            issuer_nursery,
            get_collections=lambda: deps.collections,
        )
        deps: NodeDeps = make_node_deps(context, PackingStorage(storage), ring, state, issuers, solvers)
        acme_clients = AcmeClientRegistry(deps)
        node = make_services(
            deps, http, acme_clients, storage_health=storage.check_health, storage_denial=storage.get_last_denial
        )
        services = node.services
        tasks = deps.tasks
        acme, endpoint = create_acme_server(deps, services, acme_clients)

        server_certificates = [
            tls_order.create_certificate_tracker(deps.state, services.certificates.actions, services.preflight),
            *([endpoint.certificate] if endpoint else []),
        ]
        tls_subscriber = register_tls_tasks(
            deps, tls, server_certificates, services.activity.plain_http, storage.get_server_certificate
        )
        register_process_tasks(deps)
        _register_rollout_tasks(deps, services.health.checker, storage, embedded)
        register_clock_monitor(deps, storage.estimate_server_time, services.renewal.scheduler.wakeup.notify)
        services.features.private_cas.register_background_tasks(storage.get_pki_engine)
        _register_forwarding_monitor(deps, services, forwarder)
        _register_storage_monitors(deps, ring, services.audit, storage, embedded)

        await _register_reconfiguration(
            deps, services, ring, issuer_pool, tls=tls, tls_subscriber=tls_subscriber, storage=storage
        )
        _register_leader_tasks(deps, node, ring)

        terms = [partial(ring.election.run_in_each_leader_term, run_term) for run_term in tasks.term_tasks]
        closing = trio.Event()  # set when the node stops serving requests
        close_on_stop = [
            partial(acme.orders.close_when, stopping),
            *(
                partial(service.close_when, closing)
                for service in (services.activity.changes, services.activity.signals)
            ),
        ]
        with tasks.subscribed():
            # Subscribe only now: until here, gossip delivers the whole state, which would trigger all callbacks at
            # once.
            await issuer_pool.start(context.settings.config)
            async with (
                run_in_background(
                    *terms, partial(deps.state.wait_until_caught_up, ring), *close_on_stop, *tasks.on_every_node.loops
                ) as task_nursery,
                trio.open_nursery() as api_nursery,
            ):
                app = WebApplication(services, ApiLimits.from_flags(flags), forwarder, acme, tls)
                additional_listeners = [endpoint.create_listener(app)] if endpoint else []
                run_api = partial(
                    serve_api,
                    app,
                    flags,
                    stopping=closing,
                    tls=tls,
                    find_challenge_certificate=tls_alpn.get_validation_certificate,
                    additional_listeners=additional_listeners,
                )
                urls = await api_nursery.start(run_api)
                tls_key_field = {"tls_key": tls.identity.pin} if tls.identity else {}
                _log.info("server listening", urls=",".join(urls), instance=services.instance_id, **tls_key_field)
                if context.systemd:
                    task_nursery.start_soon(
                        report_status_to_systemd, context.systemd, services.health.checker, settings
                    )
                on_started(RunningServer(urls, services, stopping))
                await stopping.wait()
                await _hand_over_before_stop(services.health.checker, ring, forwarder, embedded, flags.shutdown_delay)
                closing.set()


def _register_leader_tasks(deps: NodeDeps, node: NodeParts, ring: Ring) -> None:
    """Register the storage upgrade, and then the term that runs all tasks of the leader."""
    build_upgrade_services(deps, node)
    register_leader_term(deps, node.leader, ring.replica.mark_reconciled)


async def _register_reconfiguration(
    deps: NodeDeps,
    services: Services,
    ring: Ring,
    issuer_pool: IssuerPool,
    *,
    tls: ServerTlsManager,
    tls_subscriber: Reconfigurable,
    storage: VaultStorage,
) -> None:
    """Register the components that follow the stored issuers, and those that follow the configuration files."""
    budgets = ConfigSubscriber(services.limits.budgets.reconfigure)
    services.issuer_settings.store.components += (budgets, issuer_pool, tls_subscriber)
    register_initial_entries_import(deps, services.issuer_settings, services.audit)
    # Storage comes last, because preparing storage logs in.
    components = (
        deps.solvers,
        ConfigSubscriber(deps.context.descriptions.reconfigure),
        budgets,
        issuer_pool,
        ConfigSubscriber(lambda changed: ring.gossip_keys.set_ring_keys(get_ring_keys(changed))),
        tls,
        tls_subscriber,
        storage,
    )
    await register_config_watcher(deps, components, storage, services.audit)


async def _hand_over_before_stop(
    health: NodeHealthChecker,
    ring: Ring,
    forwarder: LeaderForwarder,
    embedded: OpenBaoSupervisor | None,
    min_seconds: float,
) -> None:
    """Hand over the leadership of storage and of the cluster, and return after at least `min_seconds`.

    Storage comes first, because the next leader needs it for its election. A node without a successor keeps leading
    until its last request has ended.
    """
    health.is_stopping = True
    serve_until = trio.current_time() + min_seconds
    if ring.has_other_live_voter:
        if not ring.is_leader():
            await ring.hand_over_leadership()  # so that this node is not elected meanwhile
        with trio.move_on_after(_HANDOVER_TIMEOUT_SECONDS):
            async with forwarder.pause_local_writes():
                if embedded:
                    await embedded.hand_over()
                await ring.hand_over_leadership()
    await trio.sleep_until(serve_until)


def _register_forwarding_monitor(deps: NodeDeps, services: Services, forwarder: LeaderForwarder) -> None:
    """Probe the leader regularly, and after each election: a failure to reach a former leader must raise no alert."""
    probe = partial(services.health.isolation.run_forwarding_probe, forwarder.check_leader_reachable)
    wakeup = deps.tasks.add_dependency_monitor(_HEALTH_CHECK_INTERVAL_SECONDS, "forwarding", probe)

    async def probe_each_new_leader() -> None:
        while True:
            await deps.ring.wait_for_leader_change()
            wakeup.notify()

    deps.tasks.on_every_node.add_loops(probe_each_new_leader)


def _register_storage_monitors(
    deps: NodeDeps, ring: Ring, audit: AuditLog, storage: VaultStorage, embedded: OpenBaoSupervisor | None
) -> None:
    """Register the checks of embedded storage, or those of an external Vault."""
    if embedded:
        # Tell the embedded storage about the other nodes, and record its snapshots in the audit log.
        check_embedded_storage = partial(
            embedded.check_health, partial(exchange_hosts_with_free_disk_space, ring), partial(_audit_snapshot, audit)
        )
        deps.tasks.add_dependency_monitor(_HEALTH_CHECK_INTERVAL_SECONDS, "embedded storage", check_embedded_storage)
    elif not deps.context.flags.dev:  # in dev mode, no separate operator manages the storage
        register_external_storage_monitors(
            deps, storage.fetch_secret_id_validity, storage.deletions.check_auto_deletion, storage.check_permissions
        )


def _register_rollout_tasks(
    deps: NodeDeps, health: NodeHealthChecker, storage: VaultStorage, embedded: OpenBaoSupervisor | None
) -> None:
    """Register the tasks behind `/ready/rollout`."""
    storage_checks: list[HealthCheck] = [storage.check_health]
    if embedded and embedded.address:
        reachability = StorageReachability(deps.ring, embedded.address)
        deps.tasks.on_every_node.add_loops(reachability.run)
        storage_checks = [reachability.check_reached_by_all, embedded.check_rejoined, *storage_checks]
    deps.tasks.on_every_node.add_loops(partial(track_rollout_readiness, health, deps.ring, *storage_checks))
