"""Takes a removed certificate out of its migration after `service remove`, and reverts that for an undo."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.host import take_inventory
from acme_manager.agent.setup.inventory.renewals import list_renewal_files, resume_renewals
from acme_manager.agent.setup.migration.routes import MigrationRoutes
from acme_manager.agent.setup.migration.state import MigratedCertificate, load_migrations
from acme_manager.agent.setup.old_clients import stop_renewals
from acme_manager.agent.setup.route_needs import read_installed_names
from acme_manager.agent.setup.transaction.interruption import Interruption


def return_to_old_client(places: AgentInstallation, identity: str, interruption: Interruption) -> Sequence[str]:
    """Release the route of a removed entry, and let its old client renew again if a service is back on the old files.

    Returns the lines to print. Raises AcmeManagerError and OSError.
    """
    lines = list[str]()
    for migration in load_migrations(places).values():
        for certificate in migration.certificates.values():
            if certificate.identity != identity or not certificate.needs_route:
                continue
            is_old_certificate_in_use = _is_old_certificate_in_use(places, certificate)
            if not is_old_certificate_in_use and _may_validate_successor(places, certificate):
                continue
            certificate.is_returned = True
            migration.save(places)
            if is_old_certificate_in_use:
                lines += resume_renewals(list_renewal_files(certificate.candidate.renewals))
            routes = MigrationRoutes(migration.create_enroller(places), migration)
            routes.remove_abandoned(interruption)
            renewal_obstacle = routes.release_port_80()
            if certificate.route_server or certificate.uses_port_80:
                lines.append(
                    f"This host no longer keeps a challenge route for {identity}. Unless another host uses that "
                    "certificate, delete the certificate on the server."
                )
            if renewal_obstacle:
                lines.append(f"Warning for each other migrated certificate: {renewal_obstacle}")
    return lines


def reclaim_from_old_clients(
    places: AgentInstallation, config: AgentConfig, interruption: Interruption
) -> Sequence[str]:
    """Revert `return_to_old_client` for the entries that exist again. Raises AcmeManagerError and OSError."""
    lines = list[str]()
    for migration in load_migrations(places).values():
        for certificate in migration.certificates.values():
            if not (certificate.is_returned and certificate.identity in config.certificates_by_identity):
                continue
            certificate.is_returned = False
            certificate.detail = ""
            routes = MigrationRoutes(migration.create_enroller(places), migration)
            if certificate.route_names:
                lines += routes.add([certificate], interruption)
            lines += stop_renewals(places, migration.list_port_80_conflicts([certificate]))
            renewal_obstacle = routes.release_port_80() or certificate.detail
            if renewal_obstacle:
                certificate.fail(renewal_obstacle)
                migration.is_finished = False
                lines.append(f"Warning for {certificate.name}: {renewal_obstacle}")
            migration.save(places)
    return lines


def _may_validate_successor(places: AgentInstallation, certificate: MigratedCertificate) -> bool:
    """Return True if another certificate may need this certificate's route, although no command has recorded that."""
    if not certificate.route_server:  # the relay on port 80 answers for every name
        return True
    identities = places.load_config(pull_only=True).certificates_by_identity.keys()
    return not read_installed_names(places, identities).isdisjoint(certificate.selection.names)


def _is_old_certificate_in_use(places: AgentInstallation, certificate: MigratedCertificate) -> bool:
    used_files = {renewal.file for candidate in take_inventory(places).candidates for renewal in candidate.renewals}
    return any(renewal.file in used_files for renewal in certificate.candidate.renewals)
