"""The part of `setup --undo` that only a migration needs: removing its routes, and reporting to the server."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.setup.agent_files import AgentInstallation, UndoableHostSetup
from acme_manager.agent.setup.migration.client import MigrationClient
from acme_manager.agent.setup.migration.removal import reclaim_from_old_clients
from acme_manager.agent.setup.migration.routes import MigrationRoutes
from acme_manager.agent.setup.migration.state import Migration, load_migrations
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.migration import OrderState, SwitchOutcome
from acme_manager.domain.text.name_lists import format_truncated_name_list


def describe_migration(places: AgentInstallation, setup: UndoableHostSetup) -> str:
    """Return a phrase that tells a setup's migration from the other migrations of this host."""
    names = [
        certificate.name
        for migration in _list_migrations(places, [setup])
        for certificate in migration.certificates.values()
    ]
    return f"the migration of {format_truncated_name_list(names or [setup.metadata.name])}"


def describe_migration_undo(places: AgentInstallation, setups: Sequence[UndoableHostSetup]) -> Iterator[str]:
    """Yield what an undo does besides reverting files, and what the user has to do."""
    certificates = [
        certificate
        for migration in _list_migrations(places, setups)
        for certificate in migration.certificates.values()
        if not certificate.is_abandoned
    ]
    if any(certificate.route_server or certificate.uses_port_80 for certificate in certificates):
        yield "The challenge routes are removed, and the relay is stopped unless other certificates need it."
    if certificates:
        yield "The server deletes the certificates that the migration has ordered, unless something else uses them."
    modules = sorted({module for setup in setups if setup.metadata.migration for module in setup.metadata.modules})
    if modules:
        yield f"Apache may keep the modules {', '.join(modules)}. If no site needs them, disable them with a2dismod."
    for certificate in certificates:
        for user in certificate.candidate.users:
            if user.target and certificate.is_in_use:
                old_file = certificate.candidate.file or "its previous certificate"
                yield f"After the undo, {user.service} must use {old_file} again."


def undo_migrations(
    places: AgentInstallation,
    reverted: Sequence[UndoableHostSetup],
    remaining: Sequence[UndoableHostSetup],
    config: AgentConfig | None,
    interruption: Interruption,
) -> Sequence[str]:
    """Release the certificates of the reverted setups' migrations, and return what remains on the server.

    `config` is the agent's configuration after the undo, or None if it is invalid. Raises AcmeManagerError and OSError.
    """
    lines = list[str]()
    for migration in _list_migrations(places, reverted):
        identities = {certificate.identity for certificate in migration.certificates.values()}
        if config:
            identities &= set(config.certificates_by_identity)
        is_complete = all(setup.metadata.migration != migration.id for setup in remaining)
        lines += _undo_migration(places, migration, identities, interruption, is_complete=is_complete)
    if config:
        lines += reclaim_from_old_clients(places, config, interruption)
    return list(dict.fromkeys(lines))


def _list_migrations(places: AgentInstallation, setups: Sequence[UndoableHostSetup]) -> Sequence[Migration]:
    """Return the setups' migrations, the first started last, because later migrations share its routes and token."""
    migrations = load_migrations(places)
    ids_by_start = dict.fromkeys(setup.metadata.migration for setup in reversed(setups))
    return [migrations[migration_id] for migration_id in reversed(ids_by_start) if migration_id in migrations]


def _undo_migration(
    places: AgentInstallation,
    migration: Migration,
    remaining_identities: Collection[str],
    interruption: Interruption,
    *,
    is_complete: bool,
) -> Sequence[str]:
    """Undo one migration. Unless the undo `is_complete`, an earlier run of the migration stays in place."""
    undone = [
        certificate
        for certificate in migration.certificates.values()
        if not certificate.is_abandoned and (is_complete or certificate.identity not in remaining_identities)
    ]
    for certificate in undone:
        certificate.outcome = SwitchOutcome.UNDONE
        certificate.detail = ""
        certificate.is_in_use = False
    host = migration.create_enroller(places)
    routes = MigrationRoutes(host, migration)
    routes.remove_abandoned(interruption)
    routes.release_port_80()
    released = [certificate for certificate in undone if certificate.identity not in remaining_identities]
    lines = []
    try:
        MigrationClient(host, migration).report(released)
    except AcmeManagerError as error:
        lines.append(f"\nThe undo could not be reported to the server: {error}")
        released = []
    remaining = [
        certificate.name
        for certificate in undone
        if certificate.selection.order is OrderState.ISSUED
        and (certificate.selection.reused or certificate not in released)
    ]
    if remaining:
        lines.append(
            f"\nThe server keeps the certificates for {', '.join(remaining)}. Delete those that you don't need."
        )
    if released:
        lines.append(
            "\nThe server keeps a certificate of this migration only if something else uses it. Nothing was revoked."
        )
    if is_complete:
        migration.get_file(places).unlink()
    else:
        migration.save(places)
    return lines
