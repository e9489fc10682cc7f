"""The part of `setup --undo` for migrations and syncs: telling the server to revert their certificates."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import ChangeRecord, index_migration_bindings
from acme_manager.agent.setup.journal.requests import select_migrations
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.migration_client import MigrationClient
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.migration import OrderState, SwitchOutcome, SwitchResult


def restore_removed_certificates(facts: HostFacts, plan: HostPlan) -> Sequence[str]:
    """Get back the certificates of the entries that an undone sync has removed, and return the server's warnings.

    Raises AcmeManagerError, so that the undo restores no entry while the server can't be asked.
    """
    returning = plan.retirement.remaining or ()
    warnings = list[str]()
    for migration in select_migrations(facts.migrations, plan.desired.undone):
        uids = [uid for identity, uid in migration.removed_uids.items() if identity in returning]
        if uids:
            warnings += MigrationClient.create(facts.places, migration).restore_removed(uids)
    return [f"Warning: {warning}" for warning in warnings]


def undo_migrations(facts: HostFacts, undone: Sequence[ChangeRecord]) -> Sequence[str]:
    """Release the certificates of the undone changes' migrations, and return what remains on the server.

    `facts` are from before the undo. Raises OSError.
    """
    if not undone:
        return []
    journal = Journal(facts.places)
    config = HostFacts(facts.places).config
    remaining_migrations = {record.metadata.migration for record in facts.changes if record not in undone}
    lines = list[str]()
    for migration in select_migrations(facts.migrations, undone):
        bindings = index_migration_bindings(facts.changes, migration.id)
        installed_keys = {
            key
            for key, binding in bindings.items()
            if binding.identity and (config is None or binding.identity in config.certificates_by_identity)
        }
        is_complete = migration.id not in remaining_migrations  # otherwise, an earlier run stays in place
        client = MigrationClient.create(facts.places, migration)
        lines += _revert_changed_names(client, installed_keys)
        lines += _report_undo(client, installed_keys, is_complete=is_complete)
        if is_complete:
            journal.delete_migration(migration.id)
        else:
            journal.save_migration(migration)
    return list(dict.fromkeys(lines))


def _revert_changed_names(client: MigrationClient, installed_keys: Collection[str]) -> Sequence[str]:
    """Have the server give the certificates that stay installed the names from before a sync."""
    migration = client.migration
    results = {
        key: SwitchResult(key=key, outcome=SwitchOutcome.UNDONE)
        for key in migration.selections
        if migration.candidates[key].installed_uid and not migration.is_abandoned(key)
    }
    migration.results |= results
    if results.keys().isdisjoint(installed_keys):
        return []
    try:
        client.report(result for key, result in results.items() if key in installed_keys)
        warnings = client.wait_for_orders().warnings
        client.host.run_agent_once()
    except AcmeManagerError as error:
        return [f"\nThe certificates keep their present names, because the undo could not be reported: {error}"]
    return [f"\nWarning: {warning}" for warning in warnings]


def _report_undo(client: MigrationClient, installed_keys: Collection[str], *, is_complete: bool) -> Sequence[str]:
    migration = client.migration
    undone_keys = [
        key
        for key in migration.selections
        if not migration.is_abandoned(key) and (is_complete or key not in installed_keys)
    ]
    migration.results |= {key: SwitchResult(key=key, outcome=SwitchOutcome.UNDONE) for key in undone_keys}
    released_keys = [key for key in undone_keys if key not in installed_keys]
    lines = []
    try:
        client.report(migration.results[key] for key in released_keys)
    except AcmeManagerError as error:
        lines.append(f"\nThe undo could not be reported to the server: {error}")
        released_keys = []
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
