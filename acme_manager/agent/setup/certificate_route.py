"""The challenge route of an install command for one certificate: its plan, its result, and its removal.

The certificate already exists, and its challenges may reach the server through another host. A route that can't be
added therefore stops no installation, and the server's renewal test decides whether the user has to act.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import attrs

from acme_manager.agent.setup.agent_files import AgentInstallation, InstalledRoute, UndoableHostSetup
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, explain_unavailable_relay, is_relay_enabled
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import find_http_web_server, format_manual_route, plan_routes
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.host_route import add_route_if_working, remove_route
from acme_manager.agent.setup.migration.state import load_migrations
from acme_manager.agent.setup.new_host import HostEnrollment
from acme_manager.agent.setup.route_needs import list_needed_names, list_routes
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS, get_web_server_name
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.text.name_lists import format_truncated_name_list

_EXISTING_ROUTE_TIMEOUT_SECONDS = 5.0  # no reload is under way


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateRoute:
    """The route that the web server on port 80 gets for a certificate's names, before or after the change."""

    host: HostEnroller
    server: WebServerDriver
    names: Sequence[str]
    change: WebServerConfigChange
    obstacle: str = ""  # why the host gets neither the route nor the relay
    failure: str = ""  # why the planned route was rolled back

    @property
    def missing_names(self) -> Sequence[str]:
        """The names whose sites don't get the route."""
        return [name for name in self.names if self.obstacle or self.failure or name in self.change.left_out]

    def describe_omissions(self) -> Iterator[str]:
        """Yield the sites that the plan leaves without the route, with the reasons."""
        names_by_reason = defaultdict(list)
        for name in self.missing_names:
            names_by_reason[self.obstacle or self.change.left_out[name]].append(name)
        for reason, names in names_by_reason.items():
            yield f"\nNo challenge route is added for {format_truncated_name_list(names)}: {reason}."
        yield from (f"\n{warning}" for warning in self.change.warnings)

    def add(self, interruption: Interruption) -> CertificateRoute:
        """Add the route to the sites as they are now, and return the result. Raises Interrupted."""
        if self.obstacle:
            return self
        try:
            return attrs.evolve(self, change=add_route_if_working(self.host, self.server, self.names, interruption))
        except Conflict as error:
            return attrs.evolve(self, failure=str(error))

    def describe_manual_route(self) -> str:
        """Return the lines for the user to add; empty if this host passes the challenges of all names to the server."""
        if not self.missing_names:
            return ""
        unrouted = find_unrouted_names(self.missing_names, self.change, _EXISTING_ROUTE_TIMEOUT_SECONDS)
        if not unrouted:
            return ""
        has_relay = not (self.obstacle or self.failure)
        return format_manual_route(self.server, unrouted, "" if has_relay else self.host.url)


def plan_certificate_route(
    host: HostEnroller, enrollment: HostEnrollment, site_edits: Sequence[ConfigFileEdit]
) -> CertificateRoute | None:
    """Plan the route for the sites as `site_edits` leave them. Raises AcmeManagerError.

    Returns None unless the certificate needs a route, and a web server listens on port 80.
    """
    server = find_http_web_server() if enrollment.needs_route else None
    if server is None:
        return None
    names = [name for name in enrollment.names if not name.startswith("*.")]
    try:
        obstacle = explain_unavailable_relay(host.places, RelaySocket.LOOPBACK, host.tls)
        change = plan_routes(server, add=names, earlier_edits=site_edits)
    except AcmeManagerError as error:
        obstacle = str(error)
        change = WebServerConfigChange(edits=())
    if obstacle:
        change = WebServerConfigChange(edits=(), outcomes=change.outcomes)
    return CertificateRoute(host=host, server=server, names=names, change=change, obstacle=obstacle)


def build_route_record(
    places: AgentInstallation, enrollment: HostEnrollment, identity: str, route: CertificateRoute | None
) -> InstalledRoute | None:
    """Return what an undo has to know. A certificate that gets no route of its own may need the host's route too."""
    if route and not route.obstacle:
        return InstalledRoute(identity=identity, names=tuple(route.names), web_server=get_web_server_name(route.server))
    if enrollment.needs_route and is_relay_enabled(places, RelaySocket.LOOPBACK):
        return InstalledRoute(identity=identity, names=tuple(enrollment.names))
    return None


def describe_route_removal(routes: Sequence[InstalledRoute]) -> Iterator[str]:
    """Yield what `release_routes` does."""
    names = sorted({name for route in routes for name in route.names})
    if names:
        yield (
            f"Unless another certificate of this host needs the challenge route for {format_truncated_name_list(names)}"
            ", that route is removed. The server can then renew the certificate only through another host."
        )


def release_routes(
    places: AgentInstallation,
    released: Sequence[InstalledRoute],
    remaining: Sequence[UndoableHostSetup],
    interruption: Interruption,
) -> Sequence[str]:
    """Remove routes, unless the `remaining` setups or a migration need them. Return a warning after a failure."""
    if not released:
        return []
    names = {name for route in released for name in route.names}
    try:
        migrations = load_migrations(places).values()
        server_names = {route.web_server for route in (*released, *list_routes(remaining))}
        server_names.update(item.route_server for migration in migrations for item in migration.certificates.values())
        needed_names = list_needed_names(places, remaining, migrations)
        remove_route(places, server_names, interruption, remove=names - needed_names, keep=needed_names)
    except (AcmeManagerError, OSError) as error:
        return [
            f"\nWarning: the challenge route for {format_truncated_name_list(sorted(names))} was not removed: {error}",
            "Before you remove the agent, delete the route from the web server's files, and reload the web server.",
        ]
    return []


def undo_routes(
    places: AgentInstallation,
    reverted: Sequence[UndoableHostSetup],
    remaining: Sequence[UndoableHostSetup],
    interruption: Interruption,
) -> Sequence[str]:
    """Remove the routes of reverted install commands, and restore those of reverted removals. Return warnings."""
    warnings = list(release_routes(places, list_routes(reverted), remaining, interruption))
    restored_identities = {setup.metadata.removed_identity for setup in reverted}
    for route in dict.fromkeys(list_routes(remaining)):
        if route.identity not in restored_identities or not route.web_server:
            continue
        try:
            host = HostEnroller.for_enrolled_host(places)
            add_route_if_working(host, WEB_SERVERS[route.web_server], route.names, interruption)
        except (AcmeManagerError, OSError) as error:
            warnings.append(
                f"\nWarning: the challenge route for {route.identity} could not be restored: {error}\n"
                "Fix the cause, and run a new install command for that certificate."
            )
    return warnings
