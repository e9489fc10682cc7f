"""Plans the challenge routes and the relay's sockets, which follow from the certificates that the host installs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs

from acme_manager.agent.setup.challenges.relay_service import RelaySocket
from acme_manager.agent.setup.challenges.routes import has_route, plan_routes
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.journal.changes import ChangeRecord, RecordedBinding, list_bindings
from acme_manager.agent.setup.plan.bindings import BindingPlan, BindingsPlan
from acme_manager.agent.setup.plan.renewals import RenewalsPlan
from acme_manager.agent.setup.plan.retirement import Retirement
from acme_manager.agent.setup.plan.route_needs import RouteNeeds, decide_route_needs
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.text.name_lists import format_truncated_name_list


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RouteAddition:
    """The route that a web server gets for the names of issued certificates, before or after the change.

    Their challenges may reach the server through another host. A route that can't be added therefore stops no
    installation, and the server's renewal test decides whether the user has to act.
    """

    server: WebServerDriver
    names: Sequence[str]
    change: WebServerConfigChange
    obstacle: str = ""  # why the host gets neither the route nor the relay
    failure: str = ""  # why the planned route was rolled back

    @property
    def missing_names(self) -> Sequence[str]:
        """The names whose sites don't get the route."""
        return [name for name in self.names if self.obstacle or self.failure or name in self.change.left_out]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RoutesPlan:
    """The routes to add and to remove, and the relay's sockets to open and to close."""

    addition: RouteAddition | None = None  # for the command's bindings
    returning: Sequence[RecordedBinding] = ()  # get their route or port 80 back
    released_names: Collection[str] = ()
    removals: Mapping[str, WebServerConfigChange] = attrs.field(factory=dict)  # by web server
    closed_sockets: Collection[RelaySocket] = ()
    port_80_competitors: Sequence[ClientCertificate] = ()  # for which the relay gives up port 80, although it is needed
    warnings: Sequence[str] = ()

    @property
    def is_empty(self) -> bool:
        """Whether the routes and the relay stay as they are."""
        return not (self.addition or self.returning or self.removals or self.closed_sockets)


def plan_host_routes(
    facts: HostFacts,
    bindings: BindingsPlan,
    retirement: Retirement,
    renewals: RenewalsPlan,
    remaining: Sequence[ChangeRecord],
    site_edits: Sequence[ConfigFileEdit],
) -> RoutesPlan:
    """Plan the routes for the sites as `site_edits` leave them. The `remaining` changes stay in the journal."""
    recorded = list_bindings(facts.changes)
    live = list_bindings(remaining)
    needs = RouteNeeds()
    # The bindings of a command may need a route again, so the routes are removed by the plan that follows the command.
    if not bindings.items and any(binding.needs_route for binding in recorded):
        identities = retirement.remaining
        if identities is None:
            identities = {binding.identity for binding in live if binding.identity}
        entries = {identity: facts.installed_names.get(identity, ()) for identity in identities}
        needs = decide_route_needs(recorded, live, entries)
    plan = _plan_removals(facts, needs, _index_routed_servers(recorded), site_edits)
    competitors: Sequence[ClientCertificate] = ()
    if RelaySocket.PUBLIC in facts.relay_sockets and not needs.releases_port_80 and facts.config is not None:
        competitors = renewals.list_port_80_competitors(facts)
    if RelaySocket.PUBLIC in facts.relay_sockets and (needs.releases_port_80 or competitors):
        plan = attrs.evolve(plan, closed_sockets=[*plan.closed_sockets, RelaySocket.PUBLIC])
    return attrs.evolve(
        plan,
        addition=plan_route_addition(facts, bindings.items, site_edits),
        returning=[binding for binding in live if binding.route_listener and binding.identity in retirement.returning],
        port_80_competitors=competitors,
    )


def list_names_to_route(item: BindingPlan) -> Sequence[str]:
    """Return the names of an issued certificate whose sites need the route, unless its order has needed them all."""
    binding = item.binding
    names = [name for name in binding.enrollment.names if not name.startswith("*.")]
    is_routed = binding.order is not None and set(binding.order.selection.route_names).issuperset(names)
    has_sites = any(switch.server for switch in item.switches)
    return names if binding.enrollment.needs_route and has_sites and not is_routed else []


def plan_route_addition(
    facts: HostFacts, items: Sequence[BindingPlan], site_edits: Sequence[ConfigFileEdit] = ()
) -> RouteAddition | None:
    """Plan the route for these bindings. Returns None unless they need a route, and a web server listens on port 80."""
    names = list(dict.fromkeys(name for item in items for name in list_names_to_route(item)))
    server = facts.http_server if names else None
    if server is None:
        return None
    try:
        obstacle = facts.explain_unavailable_relay(RelaySocket.LOOPBACK)
        change = plan_routes(server, add=names, earlier_edits=site_edits)
    except AcmeManagerError as error:
        obstacle = str(error)
        change = WebServerConfigChange(edits=())
    if obstacle:
        change = WebServerConfigChange(edits=(), outcomes=change.outcomes)
    return RouteAddition(server=server, names=names, change=change, obstacle=obstacle)


def describe_failed_removal(names: Collection[str], error: object) -> str:
    """Return the warning for a route that stays although nothing needs it."""
    return (
        f"\nWarning: the challenge route for {format_truncated_name_list(sorted(names))} was not removed: {error}\n"
        "Before you remove the agent, delete the route from the web server's files, and reload the web server."
    )


def _index_routed_servers(recorded: Sequence[RecordedBinding]) -> Mapping[str, WebServerDriver]:
    listeners = {binding.route_listener for binding in recorded}
    return {name: server for name, server in WEB_SERVERS.items() if name in listeners and server.is_installed}


def _plan_removals(
    facts: HostFacts,
    needs: RouteNeeds,
    servers: Mapping[str, WebServerDriver],
    site_edits: Sequence[ConfigFileEdit],
) -> RoutesPlan:
    """Plan to take the route from the sites of the released names, and to stop the relay with the last route."""
    if not needs.released_names:
        return RoutesPlan()
    removals = {}
    needs_relay = bool(needs.kept_names)
    try:
        for name, server in servers.items():
            if not has_route(server):
                continue
            change = plan_routes(server, remove=needs.released_names, keep=needs.kept_names, earlier_edits=site_edits)
            # Each change of the routes also replaces those of release 0.5.0, which is no reason for a change.
            unchanged = plan_routes(server, keep=needs.kept_names, earlier_edits=site_edits)
            if change.edits and not (needs.kept_names and change.edits == unchanged.edits):
                removals[name] = change
            needs_relay |= not change.edits
    except AcmeManagerError as error:
        return RoutesPlan(warnings=[describe_failed_removal(needs.released_names, error)])
    closes_relay = not needs_relay and RelaySocket.LOOPBACK in facts.relay_sockets
    return RoutesPlan(
        released_names=needs.released_names,
        removals=removals,
        closed_sockets=[RelaySocket.LOOPBACK] if closes_relay else [],
    )
