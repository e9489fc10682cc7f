"""Adds and removes a web server's challenge route together with the relay."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.challenges.relay_service import (
    RelaySocket,
    disable_relay,
    enable_relay,
    is_relay_enabled,
)
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import has_route, plan_routes
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.plan.routes import RoutesPlan, describe_failed_removal
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.hosts.sites import SYNC_COMMAND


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
    # Even without edits, because a killed command may lack its reload.
    with _build_transaction(server, change, interruption).begin() as comparison:
        yield replace(change, warnings=[*change.warnings, *attrs.evolve(comparison, not_compared=()).describe()])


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
        interruption.stop_if_requested(error)
        raise Conflict(str(error)) from None
    return change


def add_missing_routes(places: AgentInstallation, routes: RoutesPlan, interruption: Interruption) -> Sequence[str]:
    """Give installed certificates the route or the port 80 that they have lost. Return a warning after a failure."""
    try:
        if routes.missing:
            host = HostEnroller.for_enrolled_host(places)
            add_route_if_working(host, routes.missing.server, routes.missing.names, interruption)
        if routes.opens_port_80:
            enable_relay(HostEnroller.for_enrolled_host(places), RelaySocket.PUBLIC)
    except (AcmeManagerError, OSError) as error:
        return [
            f"\nWarning: the challenge route could not be restored, so renewals may fail: {error}\n"
            f"Fix the cause, and run `{SYNC_COMMAND}`."
        ]
    return []


def remove_routes(facts: HostFacts, routes: RoutesPlan, interruption: Interruption) -> Sequence[str]:
    """Remove the routes that nothing needs, and close the relay's sockets. Return a warning after a failure.

    Raises HostCommandFailed and OSError if port 80 can't be closed.
    """
    if RelaySocket.PUBLIC in routes.closed_sockets:
        disable_relay(facts.places, RelaySocket.PUBLIC)
    try:
        for name, change in routes.removals.items():
            _build_transaction(WEB_SERVERS[name], change, interruption).run()
        servers = (WEB_SERVERS[name] for name in routes.removals)
        if RelaySocket.LOOPBACK in routes.closed_sockets and not any(map(has_route, servers)):
            disable_relay(facts.places, RelaySocket.LOOPBACK)
    except (AcmeManagerError, OSError) as error:
        return [describe_failed_removal(routes.released_names, error)]
    return []


def _build_transaction(
    server: WebServerDriver, change: WebServerConfigChange, interruption: Interruption
) -> WebServerTransaction:
    return WebServerTransaction(
        server=server,
        change=change,
        trust=TrustStore(read_trusted_roots(None)),
        interruption=interruption,
        stays_stopped=not server.is_running,
        compares_all_sites=False,
        loads_earlier_edits=True,
    )
