"""Runs the server from start to stop, opening all components in the order of their dependencies.

The shutdown order is the reverse of the nesting: the API completes the requests in flight and stops, then the jobs
stop, then the issuers, then storage. The signal handler stops last.
"""

from __future__ import annotations

import os
import random
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import cache, partial
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import msgspec
import structlog
import trio

from acme_manager.acme_server.clients import AcmeClientRegistry
from acme_manager.acme_server.server import make_acme_server
from acme_manager.api.app import ApiSettings
from acme_manager.api.forward import Waits, open_forwarder
from acme_manager.api.server import ring_settings
from acme_manager.api.server import serve as serve_api
from acme_manager.api.tls import Tls
from acme_manager.api.tls_order import TlsOrder, look_after_tls
from acme_manager.config.address import join_host_port, parse_address
from acme_manager.config.load import Sources
from acme_manager.config.model import VAULT_PKI, Config, Flags, IssuerConfig, VaultConfig
from acme_manager.dns.credentials import Secrets
from acme_manager.dns.registry import Registry, sources_of
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.audit import SYSTEM
from acme_manager.domain.http_challenge import STORED_BUILTIN
from acme_manager.errors import wrong_flag
from acme_manager.issuance.account_store import AccountPlace
from acme_manager.issuance.issuer import open_issuer
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.vault_pki import PkiIssuer
from acme_manager.ports.challenges import Solver
from acme_manager.ports.issuance import Issuer
from acme_manager.ring.fence_store import StoredFence
from acme_manager.ring.node import Ring, open_ring
from acme_manager.ring.settings import addresses_here, find_address, keyring
from acme_manager.ring.transport import UdpTcpTransport
from acme_manager.services.access.owners import Owners
from acme_manager.services.audit.log import Audit
from acme_manager.services.health.checks import look_after_clock, watch_external_storage
from acme_manager.services.issuers.issuers import IssuerKeeper, Issuers
from acme_manager.services.issuers.solvers import DnsMethods, HttpChallenges, Responders, TlsChallenges
from acme_manager.services.private_ca.engine_ca import EngineCa
from acme_manager.services.private_ca.records import CaRecords
from acme_manager.services.runtime.dependencies import NodeContext
from acme_manager.services.runtime.storage import run_embedded, share_room
from acme_manager.services.settings import Follower
from acme_manager.services.state.state import State
from acme_manager.services.wiring import Services, make_base, make_services
from acme_manager.storage import keys
from acme_manager.storage.guarded import GuardedStorage
from acme_manager.storage.login import KnownCredentials
from acme_manager.storage.packing import PackingStorage
from acme_manager.storage.vault import VaultStorage, open_vault
from acme_manager.util.concurrency import Bell, background
from acme_manager.web.site import Site
from acme_manager.workers.config_watcher import follow_configuration
from acme_manager.workers.leader import lead
from acme_manager.workers.process import keep_systemd_informed, look_after_process, watch_signals

_LOCAL = ["localhost", "127.0.0.1", "::1"]


@asynccontextmanager
async def open_node_ring(
    context: NodeContext, storage: VaultStorage, on_forget: Callable[[str], None]
) -> AsyncIterator[Ring]:
    """Start this node's gossip and leader election. Raises ConfigInvalid if listening on the gossip address fails.

    `on_forget` is called with the address of each node that is removed from the cluster permanently.
    """
    config = context.settings.config
    settings = ring_settings(config, context.flags)
    prefix = config.vault.certificate_prefix
    try:
        bound_transport = UdpTcpTransport.bind(*settings.address.bind)
    except OSError as error:
        address = join_host_port(*settings.address.bind)
        message = f"cluster gossip can't listen on {address} (-ring.instance-port): {error}"
        raise wrong_flag("-ring.instance-addr", message) from error
    fences = StoredFence(
        storage,
        keys.FENCE.at(prefix),
        keys.IDENTITY.at(prefix),
        place=_storage_in_words(config.vault, settings.address.host),
        tokens=keys.clean_prefix(config.vault.token_prefix),
    )
    with bound_transport as transport:
        async with open_ring(
            settings,
            transport=transport,
            fences=fences,
            clock=context.clock,
            rng=random.Random(),  # noqa: S311 spreads load, not used for secrets
            registry=context.registry,
            on_forget=on_forget,
        ) as ring:
            yield ring


def own_names(flags: Flags) -> list[str]:
    """Return the names and addresses by which clients can reach this host.

    Of the IPv6 addresses, only the advertised one is included, because others may be temporary.
    """
    listen_host = parse_address(flags.listen_address)[0]
    listens_on_all_addresses = listen_host in {None, "0.0.0.0", "::"}  # noqa: S104 it is not bound here
    configured_names = [urlsplit(flags.advertise_url).hostname, find_address(flags).host, socket.gethostname()]
    listen_addresses = (
        sorted(str(address) for address in addresses_here() if address.version == 4)
        if listens_on_all_addresses
        else [listen_host]
    )
    return list(dict.fromkeys(name for name in (*configured_names, *listen_addresses, *_LOCAL) if name))


def _storage_in_words(vault: VaultConfig, host: str) -> str:
    """Describe the location of storage for messages. `host` is the address of this node."""
    if vault.socket:
        return f"embedded storage, seen by {host}"
    url = httpx.URL(vault.url).copy_with(username="", password="")  # credentials are not needed to identify it
    engine, *paths = (part.strip("/") for part in (vault.secret_engine, vault.certificate_prefix, vault.token_prefix))
    location = f"{str(url).rstrip('/')} {' and '.join(f'{engine}/{path}' for path in paths)}"
    return location + (f" in the namespace {vault.namespace}" if vault.namespace else "")


def make_dns_solvers(context: NodeContext, storage: VaultStorage, ring: Ring, state: State) -> DnsSolvers:
    """Create the DNS solvers, which orders and preflight checks share."""
    return DnsSolvers.of(
        context.settings.config,
        context.registry,
        Registry(sources_of(context.plugins, context.descriptions)),
        secrets=Secrets(storage),
        leads=ring.leads,
        twins=Owners(state, context.settings).twins,
    )


def make_issuers(
    context: NodeContext,
    vault: VaultStorage,
    ring: Ring,
    solvers: DnsSolvers,
    own: Mapping[str, Solver],
    nursery: trio.Nursery,
) -> IssuerKeeper:
    """Create the pool that opens the configured CAs when started, and then follows configuration changes.

    `builtin_solvers` are the methods of `http_challenge` that the nodes answer themselves.
    """

    storage = GuardedStorage(PackingStorage(vault, ring.format), ring.storage)
    built_in = context.settings.config.embedded is not None
    ca_records = CaRecords(storage, context.settings.vault.certificate_prefix)

    @cache
    def get_private_ca(path: str) -> EngineCa:
        return EngineCa(path, vault.pki(path), ca_records, context.clock, storage_format=ring.format, built_in=built_in)

    def open_configured_issuer(config: IssuerConfig, server_config: Config) -> AbstractAsyncContextManager[Issuer]:
        if config.type == VAULT_PKI:
            metrics = IssuanceMetrics.on(context.registry)
            ca = get_private_ca(config.engine)
            return nullcontext(PkiIssuer(config, ca.engine, metrics, context.clock, ca, built_in=built_in))
        key = keys.ACCOUNT.at(server_config.vault.certificate_prefix, config.name)
        accounts = AccountPlace(storage, key, ring.format)
        return open_issuer(
            config, server_config.common, server_config.environ, context.registry, context.clock, accounts
        )

    methods = DnsMethods(solvers, context.settings, context.clock)
    responders = Responders(own=own, settings=context.settings, clock=context.clock)
    return IssuerKeeper(
        nursery,
        Issuers({}, http_solver=responders.solver, dns_solver=methods.solver),
        open_configured_issuer,
        replaced=context.findings.forget,
        closed=IssuanceMetrics.on(context.registry).forget,
    )


_INTERVAL = 10.0
_REFUSED = "refused-login.json"
_log = structlog.get_logger(__name__)


class Running(msgspec.Struct, frozen=True):
    """A server that accepts requests."""

    urls: Sequence[str]
    services: Services
    stopping: trio.Event


async def serve(
    config: Config,
    flags: Flags,
    *,
    sources: Sources | None = None,
    started: Callable[[Running], None] | None = None,
) -> None:
    """Run a node until a signal stops it, also during start-up. An error is raised as itself, not in a group.

    `sources` are where the configuration is read from while the node runs; by default, the files that the flags
    specify.
    """
    stopping = trio.Event()
    reload_requested = Bell()
    context = NodeContext.of(config, flags, sources or Sources.of(flags, os.environ), reload_requested)
    listening = trio.Event()
    node_scope = trio.CancelScope()

    def notify_started(running: Running) -> None:
        listening.set()
        if started is not None:
            started(running)

    async def cancel_if_stopped_during_startup() -> None:
        """Cancel a node that must stop before it listens: no request is waiting for a response."""
        await stopping.wait()
        if not listening.is_set():
            node_scope.cancel(reason="a signal has ended the start")

    async with background(cancel_if_stopped_during_startup) as nursery:
        await nursery.start(watch_signals, stopping, reload_requested, context.systemd)
        with node_scope:
            await run_node(context, stopping, notify_started)


def _audit_snapshot(audit: Audit, file: Path) -> None:
    """Record in the audit log that embedded storage has saved a snapshot."""
    audit.note(actor=SYSTEM, action="storage.snapshot", object=str(file))


async def run_node(context: NodeContext, stopping: trio.Event, started: Callable[[Running], None]) -> None:
    """Run a node until `stopping` is set, without handling signals."""
    settings = context.settings
    flags = context.flags
    tls = Tls(flags, settings.config.tls, own_names(flags), context.clock)
    tls_order = TlsOrder(tls=tls, settings=settings)
    tls_order.show_copy()
    folder = settings.common.rootpath_certificate
    async with (
        run_embedded(settings.config, flags, context.registry) as embedded,
        open_vault(settings.vault, context.registry, known=KnownCredentials(folder and folder / _REFUSED)) as storage,
        open_node_ring(context, storage, embedded.forget if embedded else lambda _host: None) as ring,
        background() as issuer_nursery,
        open_forwarder(ring, tls, lambda: Waits(answer=settings.common.cert_timeout + 30)) as forwarder,
    ):
        state = State(ring)
        solvers = make_dns_solvers(context, storage, ring, state)
        http = HttpChallenges(ring, ring.leads)
        tls_alpn = TlsChallenges(ring, ring.leads)
        issuer_pool = make_issuers(
            context, storage, ring, solvers, {STORED_BUILTIN: http, "tls-alpn-01": tls_alpn}, issuer_nursery
        )
        deps = make_base(context, PackingStorage(storage, ring.format), ring, state, issuer_pool.issuers, solvers)
        acme_clients = AcmeClientRegistry(deps)
        node = make_services(deps, http, acme_clients, storage_health=storage.health, storage_denial=storage.denial)
        services = node.services
        tasks = deps.duties
        acme, endpoint = make_acme_server(deps, services, acme_clients)

        server_certificates = [
            tls_order.certificate(deps.state, services.certificates),
            *([endpoint.certificate] if endpoint else []),
        ]
        tls_subscriber = look_after_tls(deps, tls, server_certificates, services.plain, storage.shown)
        look_after_process(deps)
        look_after_clock(deps, storage.clock, services.renewals.bell.ring)
        services.private_cas.add_duties(storage.pki)
        tasks.watch(_INTERVAL, "forwarding", forwarder.look)
        if embedded:
            # Tell the embedded storage about the other nodes, and record its snapshots in the audit log.
            check_embedded_storage = partial(
                embedded.look, partial(share_room, ring), partial(_audit_snapshot, services.audit)
            )
            tasks.watch(_INTERVAL, "embedded storage", check_embedded_storage)
        elif not flags.dev:  # in dev mode, no separate operator manages the storage
            watch_external_storage(deps, storage.life_of_secret_id, storage.deletions.look, storage.look_at_rights)

        plugin_descriptions = Follower(context.descriptions.go_by)
        budgets = Follower(services.budgets.go_by)
        ring_keys = Follower(lambda changed: ring.set_keyring(keyring(changed)))
        components = (
            solvers,
            plugin_descriptions,
            budgets,
            issuer_pool,
            ring_keys,
            tls,
            tls_subscriber,
            storage,
        )  # preparing storage logs in
        await follow_configuration(deps, components, storage, services.audit)
        lead(deps, node.leader, ring.replica.reconciled)

        terms = [partial(ring.election.whenever_leading, run_term) for run_term in tasks.terms]
        close_on_stop = [
            partial(service.close_when, stopping) for service in (services.changes, services.signals, acme.orders)
        ]
        with tasks.following():
            # Subscribe only now: until here, gossip delivers the whole state, which would trigger all callbacks at
            # once.
            await issuer_pool.start(context.settings.config)
            async with (
                background(
                    *terms, partial(deps.state.catch_up, ring), *close_on_stop, *tasks.always.loops
                ) as task_nursery,
                trio.open_nursery() as api_nursery,
            ):
                app = Site(services, ApiSettings.from_flags(flags), forwarder, acme, tls)
                additional_listeners = [endpoint.door(app)] if endpoint else []
                run_api = partial(
                    serve_api,
                    app,
                    flags,
                    stopping=stopping,
                    tls=tls,
                    validation=tls_alpn.certificate,
                    more=additional_listeners,
                )
                urls = await api_nursery.start(run_api)
                tls_key_field = {"tls_key": tls.identity.pin} if tls.identity else {}
                _log.info("server listening", urls=",".join(urls), instance=services.instance_id, **tls_key_field)
                if context.systemd:
                    task_nursery.start_soon(keep_systemd_informed, context.systemd, services.health, settings)
                started(Running(urls, services, stopping))
