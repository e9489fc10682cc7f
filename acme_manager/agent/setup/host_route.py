"""Adds and removes a web server's challenge route together with the relay, for every kind of install command."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.challenges.relay_service import (
    RelaySocket,
    disable_relay,
    enable_relay,
    is_relay_enabled,
)
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import has_route, plan_routes
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import Interrupted, Interruption
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.certificates.client_validation import TrustStore


@contextmanager
def adding_route(
    host: HostEnroller, server: WebServerDriver, names: Collection[str], interruption: Interruption
) -> Iterator[WebServerConfigChange]:
    """Enable the relay, and give the sites of some names the route. An error in the block restores the sites.

    Raises AcmeManagerError and OSError.
    """
    enable_relay(host, RelaySocket.LOOPBACK)
    change = plan_routes(server, add=names)
    if not (change.edits or change.outcomes):  # the configuration can't be edited
        yield change
        return
    with _build_transaction(
        server, change, interruption
    ).begin():  # even without edits: a killed run may lack its reload
        yield change


def add_route_if_working(
    host: HostEnroller, server: WebServerDriver, names: Collection[str], interruption: Interruption
) -> WebServerConfigChange:
    """Add and check the route for names whose challenges may already reach the server in another way.

    A route that fails would take the challenges from that other way, so any failure restores the sites and the relay.
    Raises Interrupted, and Conflict with the cause of a failure.
    """
    had_relay = is_relay_enabled(host.places, RelaySocket.LOOPBACK)
    try:
        with adding_route(host, server, names, interruption) as change:
            failures = find_unrouted_names(set(names).difference(change.left_out), change)
            if failures:
                raise Conflict(failures[min(failures)])
    except (AcmeManagerError, OSError) as error:
        if not had_relay:
            disable_relay(host.places, RelaySocket.LOOPBACK)
        if interruption.was_requested:
            raise Interrupted(str(error)) from None
        raise Conflict(str(error)) from None
    return change


def remove_route(
    places: AgentInstallation,
    server_names: Collection[str],
    interruption: Interruption,
    *,
    remove: Collection[str],
    keep: Collection[str],
) -> None:
    """Take the route from the sites that only the names in `remove` need, and stop the relay with the last route.

    `keep` has all names that still need a route on this host. Raises AcmeManagerError and OSError.
    """
    servers = _list_installed_servers(server_names)
    for server in servers:
        if remove and has_route(server):
            change = plan_routes(server, remove=remove, keep=keep)
            if change.edits:
                _build_transaction(server, change, interruption).run()
    if not (keep or any(map(has_route, servers))):
        disable_relay(places, RelaySocket.LOOPBACK)


def _list_installed_servers(names: Collection[str]) -> Sequence[WebServerDriver]:
    return [server for name, server in WEB_SERVERS.items() if name in names and server.is_installed]


def _build_transaction(
    server: WebServerDriver, change: WebServerConfigChange, interruption: Interruption
) -> WebServerTransaction:
    return WebServerTransaction(
        server=server,
        change=change,
        trust=TrustStore(read_trusted_roots(None)),
        interruption=interruption,
        stays_stopped=not server.is_running,
    )
