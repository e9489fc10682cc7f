"""`acme-manager-server restore FILE` on a node that has a configuration: restores the data."""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from pathlib import Path

from prometheus_client import CollectorRegistry

from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.cli.server_user import use_invoker_privileges
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import make_flag_error
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.packing import PackingStorage
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.cli.data.backup_keys import load_backup_keys
from acme_manager.server.cli.data.backup_source import VerifiedBackup, open_verified_backup
from acme_manager.server.cli.data.copy_mode import require_isolated_test_copy
from acme_manager.server.cli.data.pre_restore_backup import SafetyCopy
from acme_manager.server.cli.data.storage_flags import RestoreFlags
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, open_storage_for_dry_run
from acme_manager.server.cli.installation.init import offer_to_start_service
from acme_manager.server.embedded_storage.folder import StorageFolder
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from acme_manager.server.services.audit.outbox import AuditedCommand, audit_command
from acme_manager.server.services.backup.backup import (
    BackupHeader,
    BackupRestorer,
    BackupSecretRecord,
    get_backup_prefixes,
    list_stored_keys,
)
from acme_manager.server.services.backup.configuration import get_server_pin
from acme_manager.server.services.backup.directory import (
    is_cluster_id,
    parse_backup_name,
)
from acme_manager.server.services.runtime.storage import must_start_embedded_storage, open_storage

_STORAGE_CONNECTIONS = 8


async def restore_backup(config: Config, flags: RestoreFlags, file: Path) -> None:
    """Validate a whole backup file, then restore it into the configured storage. A directory means its newest backup.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError and storage errors.
    """
    flags.reject_conflicts(file)
    if flags.backup_test_copy and not config.common.test_copy:
        raise make_flag_error(
            "--backup.test-copy",
            f"{flags.config_path} exists, and a restore never changes that file. Use a machine without a "
            "configuration, or set common.test_copy in the copy's configuration",
        )
    require_isolated_test_copy(config, flags)
    keys = load_backup_keys(flags, config.embedded)
    async with open_verified_backup(file, keys, is_dry_run=flags.dry_run) as backup:
        _compare_configurations(config, flags, backup.header)
        if flags.dry_run:
            await _print_dry_run(config, flags, backup)
            return
        await restore_data(config, flags, backup)
    with use_invoker_privileges():
        is_running = flags.start and offer_to_start_service(flags.installation_paths, SettingPrompter(), "yes")
    print("The server is running." if is_running else _describe_next_step(config))


async def restore_data(config: Config, flags: Flags, backup: VerifiedBackup) -> None:
    """Write a backup's data into the configured storage. Raises BackupInvalid, Conflict, OSError and storage errors."""
    header = backup.header
    footer = backup.footer
    is_run_by_server = await _is_storage_run_by_server(config)
    async with open_storage(
        config, flags, CollectorRegistry(), connections=_STORAGE_CONNECTIONS, may_create=True
    ) as storage:
        packing_storage = PackingStorage(storage)
        restorer = BackupRestorer(
            storage=packing_storage,
            prefixes=get_backup_prefixes(config.vault),
            as_test_copy=config.common.test_copy,
            is_run_by_server=is_run_by_server,
        )
        safety_copy = await _inspect_existing_data(config, flags, packing_storage, restorer, backup)
        overwritten = await restorer.prepare_storage(
            header,
            footer,
            replace_existing=flags.backup_replace,
            is_backup_empty=backup.reader.empty,
            before_erasing=safety_copy.save,
        )
        file_ref = Ref(kind=ObjectKind.FILE, name=str(backup.path))
        async with audit_command(config.vault, AuditedCommand("restore", "storage.restore", file_ref, header.made)):
            await backup.read_secrets(restorer.restore_secrets)
            await restorer.finish_restore(overwritten)
    print(f"{footer.secrets} secrets restored, as of {header.made} (the time of the backup).")


async def _is_storage_run_by_server(config: Config) -> bool:
    """Return True if storage is embedded, and its server is running. Call this before the command opens storage."""
    return config.vault.socket is not None and not await must_start_embedded_storage(config)


def _compare_configurations(config: Config, flags: Flags, header: BackupHeader) -> None:
    """Say that the backup's configuration is not used, and warn if agents won't recognize this server."""
    if header.configuration is None:
        return
    print(f"{flags.config_path} exists, so the configuration in the backup is not used.")
    if header.configuration.pin not in {"", get_server_pin(config)}:
        print(
            "Warning: tls.secret differs from the backup, so agents that know the original server's public key pin "
            "will refuse this server. To restore the server's identity too, stop the server, move its configuration "
            "files and its storage directory away, and run the command again. Do not run init before a restore.",
            file=sys.stderr,
        )


async def _inspect_existing_data(
    config: Config, flags: Flags, storage: Storage, restorer: BackupRestorer, backup: VerifiedBackup
) -> SafetyCopy:
    """Warn if storage holds the data of another cluster, and return the unsaved safety copy of the existing data."""
    identity = await restorer.read_existing_identity()
    if identity is not None and not identity.restoring and not identity.test_copy:
        _compare_clusters(backup.path, backup.header, identity)
    return SafetyCopy(
        config=config,
        storage=storage,
        identity=identity,
        restored_file=backup.path,
        restore_keys=backup.keys,
        is_skipped=flags.backup_skip_safety_copy,
    )


def _compare_clusters(file: Path, header: BackupHeader, identity: StorageIdentity) -> None:
    """Print a message unless the backup is known to be of the cluster whose data is in storage."""
    cluster = header.cluster
    named_backup = parse_backup_name(file)
    if not is_cluster_id(cluster) and named_backup is not None:
        cluster = named_backup.cluster
    if not is_cluster_id(cluster):
        print("The backup has no cluster ID, so it may be of another cluster than the data in storage.")
    elif cluster != identity.id:
        print(
            f"Warning: the cluster ID of the backup ({cluster}) differs from the ID in storage ({identity.id}). Every "
            "restore changes the ID, so this is expected if you undo or repeat a restore. Otherwise, the backup is of "
            "another cluster, or the cluster has since started with empty storage.",
            file=sys.stderr,
        )


async def _print_dry_run(config: Config, flags: Flags, backup: VerifiedBackup) -> None:
    """List the secrets that the restore would change. Then raise the error with which the restore would stop."""
    prefixes = get_backup_prefixes(config.vault)
    backup_keys = set[str]()

    async def collect_keys(secrets: Sequence[BackupSecretRecord]) -> None:
        backup_keys.update(f"{prefixes[secret.below]}/{secret.key}" for secret in secrets)

    await backup.read_secrets(collect_keys)
    print(f"The backup was made at {backup.header.made}; {backup.reader.totals}")
    if config.embedded is not None and StorageFolder(config.embedded.path).is_new:
        print(f"Would create storage in {config.embedded.path}")
        _print_secret_changes(backup_keys, ())
    else:
        is_run_by_server = await _is_storage_run_by_server(config)
        async with open_storage_for_dry_run(config, flags) as storage:
            restorer = BackupRestorer(
                storage=storage,
                prefixes=prefixes,
                as_test_copy=config.common.test_copy,
                is_run_by_server=is_run_by_server,
            )
            existing_keys = await list_stored_keys(storage, prefixes)
            if await restorer.is_interrupted_restore_of(backup.header):
                print("Would continue an interrupted restore of this backup")
                _print_secret_changes(backup_keys.difference(existing_keys), ())
            else:
                safety_copy = await _inspect_existing_data(config, flags, storage, restorer, backup)
                if flags.backup_replace or not existing_keys:
                    erased_keys = set(restorer.select_keys_to_erase(existing_keys))
                    kept_keys = set(existing_keys) - erased_keys
                    _print_secret_changes(backup_keys - kept_keys, erased_keys)
                    for key in sorted(kept_keys):
                        print(f"Would keep {key}, and add the backup's entries")
                await restorer.require_replaceable(
                    existing_keys,
                    backup.footer,
                    replace_existing=flags.backup_replace,
                    is_backup_empty=backup.reader.empty,
                )
                if existing_keys:
                    safety_copy.print_dry_run()
    print(DRY_RUN_SUMMARY)


def _print_secret_changes(backup_keys: Collection[str], existing_keys: Collection[str]) -> None:
    for key in sorted({*backup_keys, *existing_keys}):
        if key not in existing_keys:
            print(f"Would write {key}")
        elif key in backup_keys:
            print(f"Would overwrite {key}")
        else:
            print(f"Would delete {key}")


def _describe_next_step(config: Config) -> str:
    if config.common.test_copy:
        return "The data is marked as a test copy, which is read-only. Start the server."
    if config.embedded is None:
        return "Start the servers."
    if config.embedded.kubernetes is not None:
        return "Start the StatefulSet. All pods except the one with this volume must have empty volumes."
    return (
        "Start the server on this host first. Then start the cluster's other nodes, or join new nodes with empty "
        "storage. Do not copy this node's data to them."
    )
