"""Routes the challenges of the names that can't be validated without this host, before the orders."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from acme_manager.agent.setup.apply.model import BindingResult
from acme_manager.agent.setup.apply.routes import adding_route
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, enable_relay
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import advise_on_left_out_names, format_manual_route
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.common.errors import Conflict
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH


def list_order_route_names(result: BindingResult) -> Sequence[str]:
    """Return the names whose challenges this host has to pass to the server for a binding's order."""
    order = result.binding.order
    return order.selection.route_names if order else ()


def describe_manual_forwarding(facts: HostFacts, host: HostEnroller, result: BindingResult) -> str:
    """Return why the host can't route the challenges of an order, and what to do instead; empty if the host can."""
    names = list_order_route_names(result)
    if not names:
        return ""
    server = facts.web_servers.on_port_80
    obstacle = facts.explain_unavailable_relay(RelaySocket.LOOPBACK if server else RelaySocket.PUBLIC)
    if not obstacle:
        return ""
    if server:
        return f"{obstacle}.\n{format_manual_route(server, names, host.url)}"
    return f"{obstacle}.\nForward {ACME_CHALLENGE_PATH} from port 80 to {host.url}, or use DNS-01."


def add_order_routes(
    facts: HostFacts,
    host: HostEnroller,
    results: Sequence[BindingResult],
    interruption: Interruption,
    save_bindings: Callable[[], None],
) -> Sequence[str]:
    """Route the names with one reload, and return warnings. A binding with an unrouted name fails.

    Raises AcmeManagerError and OSError.
    """
    server = facts.web_servers.on_port_80
    orders = [result.binding.order for result in results if result.binding.order]
    if not (server or all(order.may_use_port_80 for order in orders)):
        raise Conflict("no web server listens on port 80 any more: start the web server")
    for result in results:
        listener = get_web_server_name(server) or PUBLIC_RELAY
        result.record = replace(result.record, needs_route=True, route_listener=listener)
    save_bindings()
    names = {name for result in results for name in list_order_route_names(result)}
    change = None
    if server:
        with adding_route(host, server, names, interruption) as change:
            failures = find_unrouted_names(names, change)
    else:
        enable_relay(host, RelaySocket.PUBLIC)
        failures = find_unrouted_names(names)
    for result in results:
        unrouted = sorted(failures.keys() & list_order_route_names(result))
        left_out = [name for name in unrouted if change and name in change.left_out]
        if server and change and left_out:
            result.failure = advise_on_left_out_names(server, change, left_out)
        elif unrouted:
            result.failure = failures[unrouted[0]]
        else:
            result.record = replace(result.record, routed_names=tuple(list_order_route_names(result)))
    save_bindings()
    return change.warnings if change else []
