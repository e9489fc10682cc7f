"""The part of `setup --undo` for migrations and syncs: telling the server to revert their certificates."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import ChangeRecord, index_migration_bindings
from acme_manager.agent.setup.journal.pending import SavedConnection, UndoneMigration
from acme_manager.agent.setup.journal.requests import MigrationRequest, select_migrations
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.migration_client import MigrationClient, has_request_ended
from acme_manager.agent.setup.name_verification import verify_names
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.hosts.migration import OrderState, SwitchOutcome, SwitchResult


def restore_removed_certificates(facts: HostFacts, plan: HostPlan) -> Sequence[str]:
    """Get back the certificates of the entries that an undone sync has removed.

    Raises Conflict, so that the undo restores no entry without its certificate. With `force`, returns warnings.
    """
    returning = plan.retirement.remaining or ()
    problems = list[str]()
    for migration in select_migrations(facts.migrations, plan.desired.undone):
        uids = {identity: uid for identity, uid in migration.removed_uids.items() if identity in returning}
        if not uids:
            continue
        try:
            problems += MigrationClient.create(facts.places, migration).restore_removed(uids.values())
        except AcmeManagerError as error:
            is_unknown_to_server = has_request_ended(error) and _can_download_all(facts, uids)
            if not is_unknown_to_server:
                problems.append(str(error))
    if problems and not plan.desired.force:
        raise Conflict(
            "\n".join(
                [
                    "nothing was changed on this host, because the server has not restored the removed certificates:",
                    *(f"  {problem}" for problem in problems),
                    "Fix the cause, and run this command again. To restore the entries anyway, add --force",
                ]
            )
        )
    return [f"Warning: {problem}" for problem in problems]


def _can_download_all(facts: HostFacts, identities: Collection[str]) -> bool:
    with suppress(AcmeManagerError):
        return all(map(facts.can_download, identities))
    return False


def list_undone_migrations(facts: HostFacts, undone: Sequence[ChangeRecord]) -> list[UndoneMigration]:
    """Return what the server has to learn about the undo of some changes. `facts` are from before the undo."""
    remaining_ids = {record.metadata.migration for record in facts.changes if record not in undone}
    return [
        UndoneMigration(
            id=migration.id,
            identities={
                key: binding.identity
                for key, binding in index_migration_bindings(facts.changes, migration.id).items()
                if binding.identity
            },
            is_complete=migration.id not in remaining_ids,
        )
        for migration in select_migrations(facts.migrations, undone)
    ]


def confirm_undo(
    places: AgentInstallation, undone: UndoneMigration, connection: SavedConnection | None
) -> Sequence[str]:
    """Have the server revert the certificates of a migration, and return what remains on the server.

    Raises AcmeManagerError if the server has not confirmed the undo, and OSError.
    """
    migration = Journal(places).index_migrations().get(undone.id)
    if migration is None:
        return []
    client = MigrationClient.create(places, migration, connection)
    installed_keys = _list_installed_keys(places, undone)
    undone_keys = _list_undone_keys(migration, installed_keys, is_complete=undone.is_complete)
    changed_keys = [key for key in undone_keys if migration.candidates[key].installed_uid]
    ordered_keys = [key for key in undone_keys if key not in changed_keys]
    released_keys = [key for key in ordered_keys if key not in installed_keys]
    try:
        _revert_changed_names(client, [key for key in changed_keys if key in installed_keys])
        client.report(map(_build_undone_result, released_keys))
    except AcmeManagerError as error:
        if not has_request_ended(error):
            raise
        names = ", ".join(migration.selections[key].names[0] for key in undone_keys)
        lines = [
            f"\nWarning: the server keeps the certificates for {names} as they are, because the command has expired "
            "there, or this host was removed. Edit or delete the certificates on the server."
        ]
    else:
        lines = _describe_kept_certificates(migration, ordered_keys, released_keys)
    _close_migration(places, migration, undone, undone_keys)
    return lines


def abandon_undo(places: AgentInstallation, undone: UndoneMigration) -> None:
    """Record an undo in its migration's request, without telling the server. Raises OSError."""
    migration = Journal(places).index_migrations().get(undone.id)
    if migration:
        keys = _list_undone_keys(migration, _list_installed_keys(places, undone), is_complete=undone.is_complete)
        _close_migration(places, migration, undone, keys)


def _list_installed_keys(places: AgentInstallation, undone: UndoneMigration) -> Collection[str]:
    config = HostFacts(places).config
    return {
        key
        for key, identity in undone.identities.items()
        if config is None or identity in config.certificates_by_identity
    }


def _list_undone_keys(
    migration: MigrationRequest, installed_keys: Collection[str], *, is_complete: bool
) -> Sequence[str]:
    return [
        key
        for key in migration.selections
        if not migration.is_abandoned(key)
        and (is_complete or key not in installed_keys or migration.candidates[key].installed_uid)
    ]


def _build_undone_result(key: str) -> SwitchResult:
    return SwitchResult(key=key, outcome=SwitchOutcome.UNDONE)


def _close_migration(
    places: AgentInstallation, migration: MigrationRequest, undone: UndoneMigration, keys: Collection[str]
) -> None:
    journal = Journal(places)
    if undone.is_complete:
        journal.delete_migration(migration.id)
    else:
        migration.results |= {key: _build_undone_result(key) for key in keys}
        journal.save_migration(migration)


def _revert_changed_names(client: MigrationClient, keys: Collection[str]) -> None:
    """Have the server give the certificates that stay installed the names from before a sync."""
    if not keys:
        return
    if not client.migration.needs_confirmation:
        _verify_returning_names(client, keys)
    client.report(map(_build_undone_result, keys))
    status = client.wait_for_orders()
    client.host.run_agent_once()
    if status.warnings:
        raise Conflict("; ".join(status.warnings))
    for selection in status.certificates:
        if selection.key in keys and (selection.previous_names or selection.order is OrderState.ORDERING):
            raise Conflict(f"the order that gives {selection.names[0]} its previous names has not finished")


def _verify_returning_names(client: MigrationClient, keys: Collection[str]) -> None:
    """Have the server verify the dropped names, without which the host's permission covers no late undo."""
    status = client.find_status()
    selections = [selection for selection in status.certificates if selection.key in keys] if status else []
    names = [name for selection in selections for name in selection.previous_names if name not in selection.names]
    with suppress(ServerRejectedRequest):  # the undo reports the reason if it needs the verification
        verify_names(client.host, names)


def _describe_kept_certificates(
    migration: MigrationRequest, undone_keys: Sequence[str], released_keys: Collection[str]
) -> list[str]:
    lines = []
    remaining_names = [
        selection.names[0]
        for selection in map(migration.selections.__getitem__, undone_keys)
        if selection.order is OrderState.ISSUED and (selection.reused or selection.key not in released_keys)
    ]
    if remaining_names:
        lines.append(
            f"\nThe server keeps the certificates for {', '.join(remaining_names)}. Delete those that you don't need."
        )
    if released_keys:
        lines.append(
            "\nThe server keeps a certificate of the undone command if you have edited it, or if something else uses "
            "it. Find those with `acme-manager certificate list`, and delete any that you don't need. Nothing was "
            "revoked."
        )
    return lines
