"""The server from start to stop: opens every part, in the order of their dependencies.

Read backwards, the nesting is the shutdown order: the API completes the requests in flight and stops, then the jobs
stop, then the issuers, then storage; the signal handler goes last.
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
    """Open this node's part of the ring. Raises ConfigInvalid if it can't listen on its address.

    `on_forget` is called with the address of each node that is removed from the cluster permanently.
    """
    config = context.settings.config
    settings = ring_settings(config, context.flags)
    prefix = config.vault.certificate_prefix
    try:
        bound = UdpTcpTransport.bind(*settings.address.bind)
    except OSError as error:
        where = join_host_port(*settings.address.bind)
        message = f"cluster gossip can't listen on {where} (-ring.instance-port): {error}"
        raise wrong_flag("-ring.instance-addr", message) from error
    fences = StoredFence(
        storage,
        keys.FENCE.at(prefix),
        keys.IDENTITY.at(prefix),
        place=_storage_in_words(config.vault, settings.address.host),
        tokens=keys.clean_prefix(config.vault.token_prefix),
    )
    with bound as transport:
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

    Of IPv6, only the address that others are told: there are temporary ones.
    """
    listening = parse_address(flags.listen_address)[0]
    everywhere = listening in {None, "0.0.0.0", "::"}  # noqa: S104 it is not bound here
    known = [urlsplit(flags.advertise_url).hostname, find_address(flags).host, socket.gethostname()]
    others = sorted(str(one) for one in addresses_here() if one.version == 4) if everywhere else [listening]
    return list(dict.fromkeys(one for one in (*known, *others, *_LOCAL) if one))


def _storage_in_words(vault: VaultConfig, host: str) -> str:
    """Return where storage is, for people. `host` is the address of this node."""
    if vault.socket:
        return f"embedded storage, seen by {host}"
    url = httpx.URL(vault.url).copy_with(username="", password="")  # nobody needs them to recognize it
    engine, *paths = (part.strip("/") for part in (vault.secret_engine, vault.certificate_prefix, vault.token_prefix))
    place = f"{str(url).rstrip('/')} {' and '.join(f'{engine}/{path}' for path in paths)}"
    return place + (f" in the namespace {vault.namespace}" if vault.namespace else "")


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
    """Make what opens the configured CAs once it is started, and then follows changes to the configuration.

    `own` are the methods of `http_challenge` that our nodes answer themselves.
    """

    storage = GuardedStorage(PackingStorage(vault, ring.format), ring.storage)
    built_in = context.settings.config.embedded is not None
    ca_records = CaRecords(storage, context.settings.vault.certificate_prefix)

    @cache
    def private_ca(path: str) -> EngineCa:
        return EngineCa(path, vault.pki(path), ca_records, context.clock, storage_format=ring.format, built_in=built_in)

    def opened(config: IssuerConfig, whole: Config) -> AbstractAsyncContextManager[Issuer]:
        if config.type == VAULT_PKI:
            metrics = IssuanceMetrics.on(context.registry)
            ca = private_ca(config.engine)
            return nullcontext(PkiIssuer(config, ca.engine, metrics, context.clock, ca, built_in=built_in))
        key = keys.ACCOUNT.at(whole.vault.certificate_prefix, config.name)
        accounts = AccountPlace(storage, key, ring.format)
        return open_issuer(config, whole.common, whole.environ, context.registry, context.clock, accounts)

    methods = DnsMethods(solvers, context.settings, context.clock)
    responders = Responders(own=own, settings=context.settings, clock=context.clock)
    return IssuerKeeper(
        nursery,
        Issuers({}, http_solver=responders.solver, dns_solver=methods.solver),
        opened,
        replaced=context.findings.forget,
        closed=IssuanceMetrics.on(context.registry).forget,
    )


_INTERVAL = 10.0  # seconds between looks at what this node needs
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
    """Run a node until a signal stops it, or ends its start. An error inside is raised as itself, not in a group.

    `sources` are where the configuration is read from while the node runs, by default those that the flags specify.
    """
    stopping = trio.Event()
    hangup = Bell()
    context = NodeContext.of(config, flags, sources or Sources.of(flags, os.environ), hangup)
    listening = trio.Event()
    node = trio.CancelScope()

    def tell(running: Running) -> None:
        listening.set()
        if started is not None:
            started(running)

    async def end_start() -> None:
        """Cancel a node that is to stop before it listens: nobody waits for an answer."""
        await stopping.wait()
        if not listening.is_set():
            node.cancel(reason="a signal has ended the start")

    async with background(end_start) as outer:
        await outer.start(watch_signals, stopping, hangup, context.systemd)
        with node:
            await run_node(context, stopping, tell)


def _audit_snapshot(audit: Audit, file: Path) -> None:
    """Record in the audit log that embedded storage has saved a snapshot."""
    audit.note(actor=SYSTEM, action="storage.snapshot", object=str(file))


async def run_node(context: NodeContext, stopping: trio.Event, started: Callable[[Running], None]) -> None:
    """Run a node until `stopping` is set, without signals."""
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
        background() as open_cas,
        open_forwarder(ring, tls, lambda: Waits(answer=settings.common.cert_timeout + 30)) as forwarder,
    ):
        state = State(ring)
        solvers = make_dns_solvers(context, storage, ring, state)
        http = HttpChallenges(ring, ring.leads)
        tls_alpn = TlsChallenges(ring, ring.leads)
        keeper = make_issuers(
            context, storage, ring, solvers, {STORED_BUILTIN: http, "tls-alpn-01": tls_alpn}, open_cas
        )
        base = make_base(context, PackingStorage(storage, ring.format), ring, state, keeper.issuers, solvers)
        acme_clients = AcmeClientRegistry(base)
        node = make_services(base, http, acme_clients, storage_health=storage.health, storage_denial=storage.denial)
        services = node.services
        duties = base.duties
        acme, endpoint = make_acme_server(base, services, acme_clients)

        own = [tls_order.certificate(base.state, services.certificates), *([endpoint.certificate] if endpoint else [])]
        tls_settings = look_after_tls(base, tls, own, services.plain, storage.shown)
        look_after_process(base)
        look_after_clock(base, storage.clock, services.renewals.bell.ring)
        services.private_cas.add_duties(storage.pki)
        duties.watch(_INTERVAL, "forwarding", forwarder.look)
        if embedded:
            # This node's storage hears of the others, and people of its snapshots.
            look = partial(embedded.look, partial(share_room, ring), partial(_audit_snapshot, services.audit))
            duties.watch(_INTERVAL, "embedded storage", look)
        elif not flags.dev:  # then nobody else keeps the storage
            watch_external_storage(base, storage.life_of_secret_id, storage.deletions.look, storage.look_at_rights)

        described = Follower(context.descriptions.go_by)
        budgets = Follower(services.budgets.go_by)
        ring_keys = Follower(lambda changed: ring.set_keyring(keyring(changed)))
        parts = (solvers, described, budgets, keeper, ring_keys, tls, tls_settings, storage)  # this logs in
        await follow_configuration(base, parts, storage, services.audit)
        lead(base, node.leader, ring.replica.reconciled)

        terms = [partial(ring.election.whenever_leading, one) for one in duties.terms]
        closing = [partial(one.close_when, stopping) for one in (services.changes, services.signals, acme.orders)]
        with duties.following():
            # Not before: meanwhile the ring sends everything that it has, which would all be told at once.
            await keeper.start(context.settings.config)
            async with (
                background(*terms, partial(base.state.catch_up, ring), *closing, *duties.always.loops) as beside,
                trio.open_nursery() as api,
            ):
                app = Site(services, ApiSettings.from_flags(flags), forwarder, acme, tls)
                doors = [endpoint.door(app)] if endpoint else []
                serving = partial(
                    serve_api, app, flags, stopping=stopping, tls=tls, validation=tls_alpn.certificate, more=doors
                )
                urls = await api.start(serving)
                key = {"tls_key": tls.identity.pin} if tls.identity else {}
                _log.info("server listening", urls=",".join(urls), instance=services.instance_id, **key)
                if context.systemd:
                    beside.start_soon(keep_systemd_informed, context.systemd, services.health, settings)
                started(Running(urls, services, stopping))
