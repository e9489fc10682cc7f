"""Plans the challenge routes and the relay's sockets, which follow from the certificates that the host installs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs

from acme_manager.agent.setup.challenges.relay_service import RelaySocket
from acme_manager.agent.setup.challenges.routes import edits_site_files
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY, ChangeRecord, RecordedBinding, list_bindings
from acme_manager.agent.setup.plan.bindings import BindingPlan, BindingsPlan
from acme_manager.agent.setup.plan.renewals import RenewalsPlan
from acme_manager.agent.setup.plan.retirement import Retirement
from acme_manager.agent.setup.plan.route_needs import RouteNeeds, decide_route_needs
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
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
    missing: RouteAddition | None = None  # for the installed certificates that have lost their route
    opens_port_80: bool = False
    released_names: Collection[str] = ()
    removals: Mapping[str, WebServerConfigChange] = attrs.field(factory=dict)  # by web server
    closed_sockets: Collection[RelaySocket] = ()
    port_80_competitors: Sequence[ClientCertificate] = ()  # for which the relay gives up port 80, although it is needed
    warnings: Sequence[str] = ()

    @property
    def is_empty(self) -> bool:
        """Whether the routes and the relay stay as they are."""
        return not (self.addition or self.missing or self.opens_port_80 or self.removals or self.closed_sockets)

    @property
    def unrouted_names(self) -> Sequence[str]:
        """The released names that lose a route now. The journal also knows the names of sites that are long gone."""
        changes = [change for change in self.removals.values() if edits_site_files(change)]
        listed = {outcome.name for change in changes for outcome in change.outcomes if outcome.has_own_site}
        if self.removals and RelaySocket.LOOPBACK in self.closed_sockets:
            return sorted(self.released_names)
        return sorted(listed.intersection(self.released_names) or (self.released_names if changes else ()))

    def without_site_edits(self) -> RoutesPlan:
        """Return the plan without the restorations and removals that would edit a site's file."""
        missing = None if self.missing and edits_site_files(self.missing.change) else self.missing
        removals = {name: change for name, change in self.removals.items() if not edits_site_files(change)}
        return attrs.evolve(self, missing=missing, removals=removals)


def plan_host_routes(
    facts: HostFacts,
    bindings: BindingsPlan,
    retirement: Retirement,
    renewals: RenewalsPlan,
    remaining: Sequence[ChangeRecord],
    site_edits: Sequence[ConfigFileEdit],
    desired: DesiredState,
    *,
    finds_lost_routes: bool,
) -> RoutesPlan:
    """Plan the routes for the sites as `site_edits` leave them. The `remaining` changes stay in the journal."""
    recorded = list_bindings(facts.changes)
    addition = plan_route_addition(facts, bindings.items, site_edits)
    if not any(binding.needs_route for binding in recorded):
        return RoutesPlan(addition=addition)
    live = list_bindings(remaining)
    identities = retirement.remaining
    if identities is None:
        identities = {binding.identity for binding in live if binding.identity}
    entries = {identity: facts.installed_names.get(identity, ()) for identity in identities}
    new_names = {name for item in bindings.items for name in item.binding.enrollment.names}
    needs = decide_route_needs(recorded, live, entries, new_names, desired.wanted_names)
    plan = _plan_removals(facts, needs, {binding.route_listener for binding in recorded}, site_edits)
    routed = [binding for binding in live if binding.identity in entries and binding.routed_names]
    missing = None
    if finds_lost_routes:
        missing = _plan_missing_route(facts, routed, {*new_names, *desired.skipped_names}, site_edits)
    plan = attrs.evolve(plan, addition=addition, missing=missing)
    if addition:
        plan = attrs.evolve(plan, closed_sockets=())
    needs_port_80 = any(binding.route_listener == PUBLIC_RELAY for binding in routed)
    return _plan_port_80(facts, plan, renewals, is_needed=needs_port_80, is_released=needs.releases_port_80)


def list_names_to_route(item: BindingPlan) -> Sequence[str]:
    """Return the names of an issued certificate whose sites need the route, unless all names have the route."""
    binding = item.binding
    names = [name for name in binding.enrollment.names if not name.startswith("*.")]
    is_routed = set(binding.routed_names).issuperset(names)
    has_sites = any(switch.server for switch in item.switches)
    return names if binding.enrollment.needs_route and has_sites and not is_routed else []


def plan_route_addition(
    facts: HostFacts, items: Sequence[BindingPlan], site_edits: Sequence[ConfigFileEdit] = ()
) -> RouteAddition | None:
    """Plan the route for these bindings. Returns None unless they need a route, and a web server listens on port 80."""
    names = list(dict.fromkeys(name for item in items for name in list_names_to_route(item)))
    server = facts.web_servers.on_port_80 if names else None
    if server is None:
        return None
    try:
        obstacle = facts.explain_unavailable_relay(RelaySocket.LOOPBACK)
        change = facts.web_servers.predict_route_change(server, site_edits, add=names)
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


def _plan_missing_route(
    facts: HostFacts,
    routed: Sequence[RecordedBinding],
    ignored_names: Collection[str],
    site_edits: Sequence[ConfigFileEdit],
) -> RouteAddition | None:
    """Plan the route for the names that had a working route, and whose sites or relay no longer have one."""
    server = facts.web_servers.on_port_80
    listener = get_web_server_name(server)
    names = {
        name
        for binding in routed
        for name in binding.routed_names
        if binding.route_listener == listener and name in (facts.installed_names.get(binding.identity) or (name,))
    }
    names.difference_update(ignored_names)
    if server is None or not names:
        return None
    try:
        has_relay = RelaySocket.LOOPBACK in facts.relay_sockets
        if has_relay and facts.web_servers.are_routes_in_place(server, site_edits, names):
            return None
        change = facts.web_servers.predict_route_change(server, site_edits, add=names)
        is_missing = not has_relay or _changes_routes(facts, server, change, names, site_edits)
        if is_missing and not facts.explain_unavailable_relay(RelaySocket.LOOPBACK):
            return RouteAddition(server=server, names=sorted(names), change=change)
    except AcmeManagerError:
        return None  # the server's renewal test finds a missing route too
    return None


def _changes_routes(
    facts: HostFacts,
    server: WebServerDriver,
    change: WebServerConfigChange,
    kept_names: Collection[str],
    site_edits: Sequence[ConfigFileEdit],
) -> bool:
    """Return True if a change does more than any change does: replace the routes of an earlier release."""
    if not (change.edits and kept_names):
        return bool(change.edits)
    return change.edits != facts.web_servers.predict_route_change(server, site_edits, keep=kept_names).edits


def _plan_port_80(
    facts: HostFacts, plan: RoutesPlan, renewals: RenewalsPlan, *, is_needed: bool, is_released: bool
) -> RoutesPlan:
    """Have the relay listen on port 80 while a certificate needs that, unless another client needs the port."""
    is_open = RelaySocket.PUBLIC in facts.relay_sockets
    closed_sockets = [*plan.closed_sockets, RelaySocket.PUBLIC] if is_open else plan.closed_sockets
    if is_released:
        return attrs.evolve(plan, closed_sockets=closed_sockets)
    if not (is_open or is_needed) or facts.config is None:
        return plan
    competitors = renewals.list_port_80_competitors(facts)
    if competitors:
        return attrs.evolve(plan, closed_sockets=closed_sockets, port_80_competitors=competitors)
    return attrs.evolve(plan, opens_port_80=not is_open and not facts.explain_unavailable_relay(RelaySocket.PUBLIC))


def _plan_removals(
    facts: HostFacts,
    needs: RouteNeeds,
    listeners: Collection[str],
    site_edits: Sequence[ConfigFileEdit],
) -> RoutesPlan:
    """Plan to take the route from the sites of the released names, and to stop the relay with the last route."""
    if not needs.released_names:
        return RoutesPlan()
    removals = {}
    needs_relay = bool(needs.kept_names)
    try:
        for name, server in facts.web_servers.installed.items():
            if name not in listeners or not facts.web_servers.has_route(server):
                continue
            change = facts.web_servers.predict_route_change(
                server, site_edits, remove=needs.released_names, keep=needs.kept_names
            )
            if _changes_routes(facts, server, change, needs.kept_names, site_edits):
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
