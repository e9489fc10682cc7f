"""`acme-manager-server storage …`: administration commands for embedded storage."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.cli.goflags import split_arguments_and_flags
from acme_manager.common.cli.installed import INSTALLED_SERVER
from acme_manager.common.cli.output_file import SNAPSHOT, parse_output_path, require_replaceable_output
from acme_manager.common.cli.prompts import choose_message_stream, run_and_print_errors
from acme_manager.common.cli.server_user import (
    open_seekable_as_invoker,
    resolve_output_path,
    switch_to_server_user,
    use_invoker_privileges,
)
from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import Config, Flags, VaultConfig
from acme_manager.common.errors import (
    AcmeManagerError,
    ConfigInvalid,
    Conflict,
    NotFound,
    ValidationError,
)
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.markers import StorageMarkers
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.cli.data.storage_ca import import_signed_file, write_intermediate_csr
from acme_manager.server.cli.data.storage_flags import CaImportFlags, DryRunFlags
from acme_manager.server.cli.data.storage_status import StatusFlags, format_status_as_json, format_status_as_text
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, describe_file_write
from acme_manager.server.embedded_storage import administration, snapshots
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.decisions import format_name_list
from acme_manager.server.embedded_storage.folder import (
    StorageFolder,
    format_snapshot_file_name,
    open_storage_folder,
)
from acme_manager.server.embedded_storage.node import StorageNode
from acme_manager.server.ring.settings import apply_ring_members_to_flags, get_node_name
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from acme_manager.server.services.audit.outbox import (
    AuditedCommand,
    audit_command,
    open_outbox_journal,
    submit_audit_entry_with_retry,
)
from acme_manager.server.services.backup.backup import get_backup_prefixes, list_stored_keys
from acme_manager.server.services.backup.facts import Facts, StoredFacts
from acme_manager.server.services.backup.offline_root import OFFLINE_CRLS, update_restored_crls
from acme_manager.server.services.backup.restore_record import (
    OverwrittenState,
    announce_restore,
    open_fence_store,
    record_restore,
    record_restore_under_running_nodes,
)
from acme_manager.server.services.backup.revoked_credentials import REVOKED_CREDENTIALS, revoke_restored_credentials
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.features.private_ca.declarations import REVOKED_CERTIFICATES
from acme_manager.server.services.features.private_ca.offline_changes import (
    announce_offline_change,
)
from acme_manager.server.services.runtime.storage import must_start_embedded_storage, run_embedded_storage_for_command
from acme_manager.server.services.runtime.storage_node import build_storage_node

PROGRAM = "acme-manager-server storage"
_FLAGS_CLASSES: Mapping[str, type[Flags]] = {"status": StatusFlags, "ca-import": CaImportFlags}
_LOGIN_AFTER_RESTORE_TIMEOUT_SECONDS = 60.0
_WRITE_AFTER_RESTORE_TIMEOUT_SECONDS = 40.0


def main(words: Sequence[str]) -> int:
    """Run a storage command and return its exit code. `words` must already be validated against the command."""
    (action, *arguments), flag_words = split_arguments_and_flags(CaImportFlags, words)
    flags = INSTALLED_SERVER.parse_flags_with_defaults(_FLAGS_CLASSES.get(action, DryRunFlags), PROGRAM, flag_words)
    return run_and_print_errors(lambda: trio.run(_run_storage_command, action, arguments, flags))


async def _run_storage_command(action: str, arguments: list[str], flags: Flags) -> int:
    config = ConfigSources.from_flags(flags, os.environ).load_config(strict=False)
    if config.embedded is None and action != "ca-import":  # an external Vault may also need the root's CRL
        raise ConfigInvalid(
            flags.config_path,
            [
                ValidationError(
                    "storage.embedded",
                    "is not set, so this command does not apply. With Vault storage, use Vault's own tools",
                )
            ],
        )
    switch_to_server_user(config)
    flags = apply_ring_members_to_flags(flags, config.common.ring_members)
    if isinstance(flags, StatusFlags):
        return await _print_status(config, flags)
    assert isinstance(flags, DryRunFlags)
    await _ACTIONS[action](config, flags, *arguments)
    if flags.dry_run:
        print(DRY_RUN_SUMMARY)
    return 0


async def _build_node(config: Config, flags: Flags) -> StorageNode:
    assert config.embedded is not None
    node = await build_storage_node(config.embedded, flags, StorageFolder(config.embedded.path))
    node.markers = StorageMarkers.from_config(config, flags, node.stateful_set)
    return node


@asynccontextmanager
async def _connect_to_running_storage(node: StorageNode) -> AsyncIterator[BaoAdminClient]:
    """Yield a client of this node's OpenBao. Raises EmbeddedStorageFailed or NotFound if OpenBao does not run."""
    async with node.make_admin_client(node.keys) as admin_client:
        if not await admin_client.wait_for_running_server(node.folder.path):
            raise NotFound(f"no server is running on the storage in {node.folder.path}: start the server first")
        yield admin_client


async def _print_status(config: Config, flags: StatusFlags) -> int:
    node = await _build_node(config, flags)
    async with _connect_to_running_storage(node) as admin_client:
        status = await administration.fetch_cluster_status(node, admin_client)
    if flags.json:
        print(format_status_as_json(status))
    else:
        print(format_status_as_text(status, on_terminal=sys.stdout.isatty()))
    return 0 if status.healthy else 1


async def _create_storage(config: Config, flags: DryRunFlags) -> None:
    """Let the waiting server create storage without the nodes that don't answer."""
    node = await _build_node(config, flags)
    async with _connect_to_running_storage(node):
        if flags.dry_run:
            missing_nodes = await administration.list_members_missing_for_creation(node)
            without = f", without {format_name_list(missing_nodes)}" if missing_nodes else ""
            print(f"Would create storage in {node.folder.path}{without}")
            return
        missing_nodes = await administration.create_storage_without_missing_members(node)
    print("Storage was created" + (f"; {format_name_list(missing_nodes)} can join it later" if missing_nodes else ""))
    # Recorded afterwards, because storage didn't exist before.
    command = AuditedCommand("storage create", "storage.create", detail=", ".join(missing_nodes))
    await submit_audit_entry_with_retry(config.vault, command.to_audit_record())


async def _recover_quorum(config: Config, flags: DryRunFlags) -> None:
    """Continue with this node's data after most nodes have come back empty."""
    node = await _build_node(config, flags)
    async with _connect_to_running_storage(node) as admin_client:
        if flags.dry_run:
            await administration.plan_recovery(node, admin_client)
            print(f"Would continue with the data in {node.folder.path}, and let the other nodes copy that data")
            return
        await administration.recover_quorum(node, admin_client)
    print("Storage accepts writes again. The other nodes now copy this node's data")
    # Recorded afterwards, because storage accepted no writes before.
    command = AuditedCommand("storage recover", "storage.recover")
    await submit_audit_entry_with_retry(config.vault, command.to_audit_record())


async def _forget_node(config: Config, flags: DryRunFlags, name: str) -> None:
    """Remove a permanently lost node from the storage cluster."""
    async with _connect_to_running_storage(await _build_node(config, flags)) as admin_client:
        if flags.dry_run:
            target, voter_changes = await administration.plan_node_removal(admin_client, name)
            print(f"Would remove the {target.status} {target.id} at {target.host} from the storage cluster")
            for change, server_id in voter_changes:
                print(f"Would {change} {server_id}, to keep the number of voters odd")
            return
        async with audit_command(
            config.vault, AuditedCommand("storage forget", "storage.forget", Ref(kind=ObjectKind.NODE, name=name))
        ):
            await administration.remove_storage_node(admin_client, name)
            print(f"{name} was removed from the storage cluster")


async def _save_snapshot(config: Config, flags: DryRunFlags, target: str) -> None:
    file = resolve_output_path(parse_output_path(target), format_snapshot_file_name(SystemClock().now()))
    require_replaceable_output(file, SNAPSHOT)
    node = await _build_node(config, flags)
    async with _connect_to_running_storage(node):
        if flags.dry_run:
            print(describe_file_write(file))
            return
        async with audit_command(
            config.vault,
            AuditedCommand("storage snapshot", "storage.snapshot", Ref(kind=ObjectKind.FILE, name=str(file))),
        ):
            await snapshots.save_snapshot(node, file, use_invoker_privileges)
    advice = "Restoring it requires the storage secret, so keep a copy of the secret in a separate place"
    print(f"{file} written and verified. {advice}", file=choose_message_stream(file))


async def _restore_snapshot(config: Config, flags: DryRunFlags, source: str) -> None:
    """Restore a snapshot into the running cluster, or into a node without data whose server does not run."""
    snapshot_file = Path(source)
    node = await _build_node(config, flags)
    if node.folder.is_new and await must_start_embedded_storage(config):
        if flags.dry_run:
            await snapshots.verify_snapshot(snapshot_file, open_seekable_as_invoker)
            print(f"Would create storage in {node.folder.path} from {snapshot_file}")
        else:
            await _restore_before_first_start(node, config, flags, snapshot_file)
        return
    async with _connect_to_running_storage(node) as admin_client:
        if flags.dry_run:
            await snapshots.verify_snapshot(snapshot_file, open_seekable_as_invoker)
            await _print_secrets_replaced_by_snapshot(node, config.vault)
            return
        async with audit_command(config.vault, _build_restore_audit_command(snapshot_file)):
            await _restore_into_running_cluster(node, admin_client, config.vault, snapshot_file)


async def _print_secrets_replaced_by_snapshot(node: StorageNode, vault: VaultConfig) -> None:
    async with open_vault(vault, CollectorRegistry()) as storage:
        for key in await list_stored_keys(storage, get_backup_prefixes(vault)):
            print(f"Would overwrite or delete {key}")
    print(
        f"Would first save the current data to a snapshot in {node.folder.path}. Only OpenBao can read a snapshot, so "
        "a dry run can't show its secrets, or whether its storage secret is the cluster's"
    )


async def _restore_into_running_cluster(
    node: StorageNode, admin_client: BaoAdminClient, vault: VaultConfig, snapshot_file: Path
) -> None:
    """Save the current data to a new snapshot, then restore `snapshot_file` on all nodes."""
    previous_cluster_id = (await admin_client.fetch_health()).cluster_id
    safety_snapshot = node.folder.path / format_snapshot_file_name(SystemClock().now())
    await snapshots.save_snapshot(node, safety_snapshot)
    facts = await _read_facts(vault)
    identity, identity_version = await _read_identity(vault)
    started_at = SystemClock().now()
    await snapshots.restore_snapshot(node, snapshot_file, open_seekable_as_invoker)
    print(f"The snapshot was restored on all nodes. The previous data was saved to {safety_snapshot}")
    with trio.move_on_after(_LOGIN_AFTER_RESTORE_TIMEOUT_SECONDS):
        while True:
            with suppress(VaultNoResponseError, VaultResponseError):
                await admin_client.log_in()
                break
            await trio.sleep(0.5)
        if (await admin_client.fetch_health()).cluster_id != previous_cluster_id:
            await _open_restore_review(vault, frozenset(facts.get(REVOKED_CERTIFICATES, ())))
            print(
                "The snapshot is from another cluster, so a full restart is required: stop the server on all nodes, "
                "and only then start it again on each node"
            )
    await _write_to_restored_storage(
        vault,
        lambda restored: revoke_restored_credentials(  # before the nodes reload the tokens
            restored, vault.certificate_prefix, vault.token_prefix, facts.get(REVOKED_CREDENTIALS, {})
        ),
        problem="tokens that were revoked or rotated after the snapshot may be valid again",
        advice="Repeat these revocations and rotations",
    )
    await _write_to_restored_storage(
        vault,
        lambda restored: announce_restore(restored, vault.certificate_prefix, identity, identity_version),
        problem="the nodes were not notified of this restore, and restored bulk operations may run",
        advice="Run the command again",
    )
    await _write_to_restored_storage(
        vault,
        lambda restored: _merge_facts(restored, vault.certificate_prefix, facts),
        problem="revocations, compromised keys and offboardings since the snapshot may be lost",
        advice="Check them, and repeat the missing changes",
    )
    await _write_to_restored_storage(
        vault,
        lambda restored: record_restore_under_running_nodes(restored, vault.certificate_prefix, started_at),
        problem="the review of this restore is not stored yet",
        advice="Keep the nodes running until 'acme-manager cluster review-restore' shows the review",
    )


async def _merge_facts(storage: Storage, prefix: str, facts: Facts) -> None:
    """Add facts to restored storage, and have the nodes compare their CRLs with the added revocations."""
    await StoredFacts(storage, prefix).merge(facts)
    await update_restored_crls(storage, prefix, facts.get(OFFLINE_CRLS, {}))
    await announce_offline_change(storage, prefix)


async def _read_identity(vault: VaultConfig) -> tuple[StorageIdentity | None, int]:
    """Return the storage identity and its version. A failure is only a warning, as for the facts."""
    try:
        async with open_vault(vault, CollectorRegistry()) as storage:
            return await open_fence_store(storage, vault.certificate_prefix).read_identity()
    except (AcmeManagerError, ValueError) as error:
        print(
            f"Warning: the storage identity can't be read ({error}), so the review of the restore may be incomplete. "
            "After the restore, check all tokens"
        )
        return None, 0


async def _read_facts(vault: VaultConfig) -> Facts:
    """Return the facts in storage. A failure is only a warning, because the restore may be the remedy."""
    try:
        async with open_vault(vault, CollectorRegistry()) as storage:
            stored_facts = StoredFacts(storage, vault.certificate_prefix)
            for path in await stored_facts.list_unreadable_paths():
                print(
                    f"Warning: {path} can't be read. After the restore, repeat the revocations, key replacements "
                    "and offboardings since the snapshot"
                )
            return await stored_facts.read()
    except AcmeManagerError as error:
        print(
            f"Warning: the current data can't be read ({error}). After the restore, repeat the revocations, key "
            "replacements and offboardings since the snapshot"
        )
        return {}


async def _open_restore_review(vault: VaultConfig, revoked_serials: frozenset[str] = frozenset()) -> None:
    """Record a restore that no running node can notice. `revoked_serials` are from the overwritten data."""

    async def open_review(storage: Storage) -> None:
        restored_serials = await StoredCollection(REVOKED_CERTIFICATES, storage, vault.certificate_prefix).list_names()
        overwritten = OverwrittenState(later_revocations=revoked_serials.difference(restored_serials))
        await record_restore(storage, vault.certificate_prefix, vault.token_prefix, SystemClock().now(), overwritten)

    await _write_to_restored_storage(
        vault,
        open_review,
        problem="the server will not ask for a review of this restore",
        advice="Tokens that were revoked after the snapshot are valid again: revoke them again. "
        "Also abort the bulk operations that were aborted after the snapshot",
    )


async def _write_to_restored_storage(
    vault: VaultConfig, write: Callable[[Storage], Awaitable[None]], *, problem: str, advice: str
) -> None:
    """Retry a write, because storage needs a moment to start after a restore. Print a warning if the write fails."""
    last_error = "storage did not answer"
    with trio.move_on_after(_WRITE_AFTER_RESTORE_TIMEOUT_SECONDS):
        while True:
            try:
                async with open_vault(vault, CollectorRegistry()) as storage:
                    await write(storage)
                    return
            except AcmeManagerError as error:
                last_error = str(error)
            await trio.sleep(0.5)
    print(f"Warning: {problem} ({last_error}). {advice}")


def _build_restore_audit_command(snapshot_file: Path) -> AuditedCommand:
    return AuditedCommand(
        "storage restore-snapshot", "storage.restore", Ref(kind=ObjectKind.FILE, name=str(snapshot_file))
    )


async def _restore_before_first_start(node: StorageNode, config: Config, flags: Flags, snapshot_file: Path) -> None:
    """Restore a snapshot into the storage of a node that has never been started."""
    async with (
        run_embedded_storage_for_command(config, flags, CollectorRegistry(), may_create=True),
        audit_command(config.vault, _build_restore_audit_command(snapshot_file)),
    ):
        await snapshots.restore_snapshot(node, snapshot_file, open_seekable_as_invoker)
        await _open_restore_review(config.vault)
        await _write_to_restored_storage(
            config.vault,
            lambda restored: update_restored_crls(restored, config.vault.certificate_prefix, overwritten={}),
            problem="the CRL of an offline root may be outdated",
            advice="If the private CA has such a root, import its current CRL with 'storage ca-import'",
        )
    print(
        "The snapshot was restored. Start the server on this host first. Then start the other nodes, which must have "
        "empty storage directories"
    )


async def _reset_node_storage(config: Config, flags: DryRunFlags) -> None:
    """Move this node's data aside, so that the node rejoins the cluster empty."""
    assert config.embedded is not None
    path = config.embedded.path
    embedded = config.embedded
    if StorageFolder(path).is_new:  # opening the folder would create it
        raise _build_nothing_to_reset_error(path)
    async with open_storage_folder(path) as folder:
        node = await build_storage_node(embedded, flags, folder)
        completed = folder.data_marker
        if completed is None:
            raise _build_nothing_to_reset_error(path)
        if not await administration.have_other_nodes_quorum(node):
            raise Conflict(
                "reset refused: this node may have the only copy of the data, because no other node answers with "
                f"working storage. Start any node that is stopped, run `{PROGRAM} status` on each node, and follow its "
                f"advice. To discard all data instead, move all files out of {path} on every node, start the servers, "
                "and follow the advice in their logs"
            )
        old_data_path = folder.get_old_data_path(completed)
        if flags.dry_run:
            if old_data_path.exists():
                print(f"Would delete {old_data_path}, an older copy of the same data")
            print(f"Would move {folder.data} to {old_data_path}")
            return
        folder.move_data_aside(completed)
        command = AuditedCommand("storage reset", "storage.reset", Ref(kind=ObjectKind.FILE, name=str(old_data_path)))
        # The entry reaches the audit log at the next start.
        open_outbox_journal(config.common.rootpath_certificate, get_node_name(flags)).append_entry(
            command.to_audit_record()
        )
    print(f"The old data was moved to {old_data_path}. Start the server to rejoin the cluster")


def _build_nothing_to_reset_error(path: Path) -> NotFound:
    return NotFound(f"there is no storage data in {path}, so there is nothing to reset")


_ACTIONS: Mapping[str, Callable[..., Awaitable[None]]] = {
    "create": _create_storage,
    "forget": _forget_node,
    "recover": _recover_quorum,
    "snapshot": _save_snapshot,
    "restore-snapshot": _restore_snapshot,
    "reset": _reset_node_storage,
    "ca-request": write_intermediate_csr,
    "ca-import": import_signed_file,
}
