"""Gives the certificates of a migration their challenge routes and the relay, and removes what they no longer need."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import attrs

from acme_manager.agent.setup.agent_files import list_undoable_setups
from acme_manager.agent.setup.challenges.relay_service import (
    RelaySocket,
    disable_relay,
    enable_relay,
    explain_unavailable_relay,
    is_relay_enabled,
)
from acme_manager.agent.setup.challenges.route_check import find_unrouted_names
from acme_manager.agent.setup.challenges.routes import (
    find_http_web_server,
    format_manual_route,
)
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.host_route import add_route_if_working, adding_route, remove_route
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.inventory.renewals import list_port_80_certificates
from acme_manager.agent.setup.migration.state import MigratedCertificate, Migration, load_migrations
from acme_manager.agent.setup.route_needs import list_needed_names
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.common.errors import Conflict
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH


@attrs.frozen(eq=False, repr=False)
class MigrationRoutes:
    """The routes of one migration. Methods can be repeated, and raise AcmeManagerError and OSError."""

    host: HostEnroller
    migration: Migration

    def add(self, certificates: Sequence[MigratedCertificate], interruption: Interruption) -> Sequence[str]:
        """Route the names with one reload, and return warnings. Certificates with an unrouted name fail."""
        places = self.host.places
        server = find_http_web_server()
        socket = RelaySocket.LOOPBACK if server else RelaySocket.PUBLIC
        obstacle = explain_unavailable_relay(places, socket, self.host.tls)
        if obstacle:
            self._ask_for_forwarding(certificates, server, obstacle)
            return []
        if not (server or self.migration.may_use_port_80):
            raise Conflict("no web server listens on port 80 any more: start the web server")
        for certificate in certificates:
            certificate.route_server = get_web_server_name(server)
            certificate.uses_port_80 = server is None
        self.migration.save(places)
        names = {name for certificate in certificates for name in certificate.route_names}
        change = None
        if server:
            with adding_route(self.host, server, names, interruption) as change:
                failures = find_unrouted_names(names, change)
        else:
            enable_relay(self.host, socket)
            failures = find_unrouted_names(names)
        for certificate in certificates:
            unrouted = sorted(certificate.route_names.intersection(failures))
            if unrouted and server and change and unrouted[0] in change.left_out:
                certificate.fail(f"{change.left_out[unrouted[0]]}.\n{format_manual_route(server, unrouted)}")
            elif unrouted:
                certificate.fail(failures[unrouted[0]])
        return change.warnings if change else []

    def add_for_reachable_names(self, interruption: Interruption) -> Sequence[str]:
        """Route the pending names whose challenges reach the server in another way, such as a moved site's old host.

        No certificate fails without this route. Returns warnings.
        """
        places = self.host.places
        has_relay = is_relay_enabled(places, RelaySocket.LOOPBACK)
        certificates = [
            certificate
            for certificate in self.migration.pending
            if certificate.selection.needs_route
            and not certificate.route_names.issuperset(certificate.selection.names)
            and (certificate.candidate.web_servers or has_relay)
        ]
        server = find_http_web_server() if certificates else None
        if server is None or explain_unavailable_relay(places, RelaySocket.LOOPBACK, self.host.tls):
            return []
        previous = {certificate: (certificate.route_server, certificate.route_names) for certificate in certificates}
        for certificate in certificates:
            certificate.route_server = get_web_server_name(server)
            certificate.route_names |= set(certificate.selection.names)
        self.migration.save(places)
        names = {name for certificate in certificates for name in certificate.route_names}
        try:
            return add_route_if_working(self.host, server, names, interruption).warnings
        except Conflict as error:
            for certificate in certificates:
                certificate.route_server, certificate.route_names = previous[certificate]
            self.migration.save(places)
            return [f"The challenge route was not added: {error}"]

    def remove_abandoned(self, interruption: Interruption) -> None:
        """Remove the routes of abandoned certificates with one reload, and the relay with the last route."""
        places = self.host.places
        abandoned = [certificate for certificate in self.migration.certificates.values() if not certificate.needs_route]
        server_names = {certificate.route_server for certificate in abandoned if certificate.route_server}
        if not server_names:
            return
        names = {name for certificate in abandoned for name in certificate.route_names}
        needed_names = list_needed_names(places, list_undoable_setups(places.undo_records), self._list_migrations())
        for certificate in self._list_active_certificates():  # release 0.5.0 records no route for a reachable name
            needed_names |= names.intersection(certificate.selection.names)
        remove_route(places, server_names, interruption, remove=names - needed_names, keep=needed_names)

    def release_port_80(self) -> str:
        """Close port 80 if another client needs it, or no migration does. Return why renewals will fail, if so."""
        if not any(certificate.uses_port_80 for certificate in self.migration.certificates.values()):
            return ""
        is_needed = any(certificate.uses_port_80 for certificate in self._list_active_certificates())
        competing = list_port_80_certificates(self.host.places) if is_needed else ()
        if competing or not is_needed:
            disable_relay(self.host.places, RelaySocket.PUBLIC)
        return _describe_port_80_conflict(competing)

    def predict_port_80_conflict(self) -> str:
        """Return why renewals will fail even after all manual steps, if so."""
        active = self._list_active_certificates()
        replaced_files = {renewal.file for certificate in active for renewal in certificate.candidate.renewals}
        competing = list_port_80_certificates(self.host.places)
        return _describe_port_80_conflict([other for other in competing if other.file not in replaced_files])

    def _list_migrations(self) -> Iterable[Migration]:
        return (load_migrations(self.host.places) | {self.migration.id: self.migration}).values()

    def _list_active_certificates(self) -> Sequence[MigratedCertificate]:
        certificates = (item for migration in self._list_migrations() for item in migration.certificates.values())
        return [certificate for certificate in certificates if certificate.needs_route]

    def _ask_for_forwarding(
        self, certificates: Sequence[MigratedCertificate], server: WebServerDriver | None, obstacle: str
    ) -> None:
        """Hold the certificates back once. On the next run, their orders show whether the forwarding works."""
        for certificate in certificates:
            if certificate.has_route_instructions:
                continue
            certificate.has_route_instructions = True
            instructions = f"Forward {ACME_CHALLENGE_PATH} from port 80 to {self.host.url}, or use DNS-01."
            if server:
                instructions = format_manual_route(server, certificate.route_names, self.host.url)
            certificate.fail(f"{obstacle}.\n{instructions}")


def _describe_port_80_conflict(competing: Sequence[ClientCertificate]) -> str:
    if not competing:
        return ""
    return (
        f"The certificate can't be renewed yet, because port 80 stays free for {', '.join(map(str, competing))}. "
        "Migrate or stop those renewals."
    )
