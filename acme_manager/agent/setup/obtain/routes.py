"""Routes the challenges of the names that can't be validated without this host, before the orders."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.agent.setup.apply.routes import adding_route
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, enable_relay
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names, probe_routes_once
from acme_manager.agent.setup.challenges.routes import advise_on_left_out_names, format_manual_route
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.obtain.model import Attempt
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH


def describe_manual_forwarding(facts: HostFacts, host: HostEnroller, names: Sequence[str]) -> str:
    """Return why the host can't route the challenges of an order, and what to do instead; empty if the host can."""
    if not names:
        return ""
    server = facts.web_servers.on_port_80
    obstacle = facts.explain_unavailable_relay(RelaySocket.LOOPBACK if server else RelaySocket.PUBLIC)
    if not obstacle:
        return ""
    if server:
        return f"{obstacle}.\n{format_manual_route(server, names, host.url)}"
    return f"{obstacle}.\nForward {ACME_CHALLENGE_PATH} from port 80 to {host.url}, or use DNS-01."


def is_forwarded_manually(facts: HostFacts, names: Sequence[str]) -> bool:
    """Return True if the challenges of these names already reach the server from this host."""
    server = facts.web_servers.on_port_80
    change = facts.web_servers.predict_route_change(server, (), add=names) if server else None
    return not probe_routes_once(names, change)


def add_order_routes(
    facts: HostFacts,
    host: HostEnroller,
    attempts: Sequence[Attempt],
    interruption: Interruption,
    recorder: CommandRecorder,
) -> Sequence[str]:
    """Route the names with one reload, and return warnings. A certificate with an unrouted name fails.

    Raises AcmeManagerError and OSError.
    """
    server = facts.web_servers.on_port_80
    for attempt in attempts:
        listener = get_web_server_name(server) or PUBLIC_RELAY
        attempt.record = replace(attempt.record, needs_route=True, route_listener=listener)
    recorder.record_bindings([attempt.record for attempt in attempts])
    names = {name for attempt in attempts for name in attempt.wanted.route_names}
    change = None
    if server:
        with adding_route(host, server, names, interruption) as change:
            failures = find_unrouted_names(names, change)
    else:
        enable_relay(host, RelaySocket.PUBLIC)
        failures = find_unrouted_names(names)
    for attempt in attempts:
        unrouted = sorted(failures.keys() & attempt.wanted.route_names)
        left_out = [name for name in unrouted if change and name in change.left_out]
        if server and change and left_out:
            attempt.failure = advise_on_left_out_names(server, change, left_out)
        elif unrouted:
            attempt.failure = failures[unrouted[0]]
        else:
            attempt.record = replace(attempt.record, routed_names=tuple(attempt.wanted.route_names))
    recorder.record_bindings([attempt.record for attempt in attempts])
    return change.warnings if change else []
