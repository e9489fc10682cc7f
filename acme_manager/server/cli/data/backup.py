"""`acme-manager-server backup FILE`."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.common.cli.output_file import BACKUP, require_replaceable_output
from acme_manager.common.cli.prompts import choose_message_stream, parse_flag_value
from acme_manager.common.cli.server_user import resolve_output_path, use_invoker_privileges
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import BackupInvalid, make_flag_error
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import open_for_atomic_replace
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.cli.data.storage_flags import DryRunFlags
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, describe_file_write, open_storage_for_dry_run
from acme_manager.server.embedded_storage.folder import StorageFolder
from acme_manager.server.services.audit.outbox import AuditedCommand, audit_command
from acme_manager.server.services.backup.backup import (
    BackupCreator,
    BackupHeader,
    get_backup_prefixes,
    track_backup_outcome,
)
from acme_manager.server.services.backup.directory import (
    UNKNOWN_CLUSTER,
    BackupFile,
    RetentionPolicy,
    describe_cluster_backups,
    group_by_cluster,
    is_cluster_id,
    list_abandoned_files,
    list_backups,
    name_new_backup,
)
from acme_manager.server.services.backup.encryption import (
    Recipient,
    describe_recipients,
    encrypt_and_verify,
    parse_recipient_key,
)
from acme_manager.server.services.backup.folders import is_on_own_disk
from acme_manager.server.services.backup.server_backup import write_server_backup
from acme_manager.server.services.runtime.storage import open_storage

_STORAGE_CONNECTIONS = 8


async def write_backup(config: Config, flags: DryRunFlags, target: Path) -> None:
    """Write all data in storage to an encrypted file. If `target` is a directory, create a new file in it.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError and storage errors.
    """
    started_at = SystemClock().now()
    policy = _parse_retention_policy(flags, target)
    require_replaceable_output(target, BACKUP)
    config = await _locate_storage_to_back_up(config, flags)
    prefixes = get_backup_prefixes(config.vault)
    if flags.dry_run:
        _parse_backup_recipients(config, flags)
        async with open_storage_for_dry_run(config, flags) as existing_storage:
            creator = BackupCreator(storage=existing_storage, prefixes=prefixes)
            _print_dry_run(await _choose_backup_file(creator, target, started_at), policy)
        return
    async with (
        open_storage(config, flags, CollectorRegistry(), connections=_STORAGE_CONNECTIONS) as storage,
        track_backup_outcome(
            storage,
            config.vault.certificate_prefix,
            started_at,
            flags.backup_interval,
            is_on_own_disk=_writes_to_own_disk(config, flags, target),
        ),
    ):
        recipients = _parse_backup_recipients(config, flags)
        creator = BackupCreator(storage=storage, prefixes=prefixes)
        backup = await _choose_backup_file(creator, target, started_at)
        header = BackupHeader(id=secrets.token_hex(8), made=format_rfc3339(started_at), cluster=backup.cluster)
        if policy is not None and policy.keep_for:
            _free_disk_space(backup, policy)
        command = AuditedCommand(
            "backup",
            "storage.backup",
            Ref(kind=ObjectKind.FILE, name=str(backup.path)),
            f"for {describe_recipients(flags.backup_recipient or config.backup.recipients)}",
        )
        async with audit_command(config.vault, command):
            with open_for_atomic_replace(backup.path, use_invoker_privileges) as output:
                if flags.backup_recipient:
                    await encrypt_and_verify(output, recipients, partial(creator.stream_backup, header))
                else:
                    await write_server_backup(output, creator, header, config, flags, recipients)
    print(f"{backup.path} written and verified; {creator.totals}", file=choose_message_stream(backup.path))
    if flags.backup_recipient:
        print(
            f"The backup does not include {flags.config_path}, {flags.env_config_path} or the files they refer to. "
            "Back up those files separately. Keep the backup's decryption key in a different place from this backup "
            "and from the copies of those files.",
            file=choose_message_stream(backup.path),
        )
    if policy is not None:
        _delete_files(_list_files_to_delete(backup, policy, is_written=True))
        _print_kept_backups(backup, policy)


def _writes_to_own_disk(config: Config, flags: Flags, target: Path) -> bool:
    """Return True if a scheduled backup would be lost with the disk of this node's embedded storage."""
    if config.embedded is None or flags.backup_from or not flags.backup_interval:
        return False
    try:
        with use_invoker_privileges():
            return is_on_own_disk(target, config.embedded.path)
    except OSError:  # writing the backup fails too, which the job must record
        return False


async def _choose_backup_file(creator: BackupCreator, target: Path, started_at: datetime) -> BackupFile:
    """Return the file to write. Raises BackupInvalid if storage can't be backed up."""
    await creator.require_used_storage()
    identity = await creator.read_storage_identity()
    backup = name_new_backup(target, started_at, identity.id)
    return BackupFile(backup.made, backup.cluster, resolve_output_path(target, backup.path.name))


async def _locate_storage_to_back_up(config: Config, flags: Flags) -> Config:
    """Return the configuration with the storage of `--backup.from`. Raises BackupInvalid if there is no local data."""
    embedded = config.embedded
    if embedded is None:
        if flags.backup_from:
            raise make_flag_error("--backup.from", "is only for embedded storage: remove the flag to back up Vault")
        return config
    if flags.backup_from:
        from acme_manager.server.services.runtime.storage_node import locate_remote_storage

        return attrs.evolve(config, vault=await locate_remote_storage(embedded, config.vault, flags.backup_from))
    if StorageFolder(embedded.path).is_new:
        host = embedded.kubernetes.service if embedded.kubernetes else "NODE"
        raise BackupInvalid(
            f"there is no storage data in {embedded.path}, so there is nothing to back up. Run the command on a node "
            f"of the cluster, or add --backup.from={host}"
        )
    return config


def _parse_backup_recipients(config: Config, flags: Flags) -> Sequence[Recipient]:
    if not flags.backup_recipient and config.embedded is not None:
        return list(map(parse_recipient_key, config.backup.recipients))
    if not flags.backup_recipient:
        message = "is missing: set it to the age or SSH public key to encrypt the backup to (age-keygen creates one)"
        raise make_flag_error("--backup.recipient", message)
    return [
        parse_flag_value("--backup.recipient", parse_recipient_key, recipient) for recipient in flags.backup_recipient
    ]


def _parse_retention_policy(flags: Flags, target: Path) -> RetentionPolicy | None:
    """Return the policy that the flags describe, or None if all backups are kept. Raises ConfigInvalid."""
    if not flags.backup_keep:
        if flags.backup_keep_for or flags.backup_previous_cluster:
            name = "--backup.keep-for" if flags.backup_keep_for else "--backup.previous-cluster"
            raise make_flag_error(name, "needs --backup.keep: set that flag to the number of backups that always stay")
        return None
    if resolve_output_path(target, "backup").parent != target:
        raise make_flag_error("--backup.keep", f"needs a directory for the backups, but {target} is not a directory")
    for cluster in flags.backup_previous_cluster:
        if cluster != UNKNOWN_CLUSTER and not is_cluster_id(cluster):
            raise make_flag_error(
                "--backup.previous-cluster",
                f"must be the 16 characters before '.age' in a backup's name, or '{UNKNOWN_CLUSTER}', not '{cluster}'",
            )
    return RetentionPolicy(
        keep=flags.backup_keep,
        keep_for=timedelta(seconds=flags.backup_keep_for),
        previous_clusters=flags.backup_previous_cluster,
    )


def _print_dry_run(new_backup: BackupFile, policy: RetentionPolicy | None) -> None:
    stream = choose_message_stream(new_backup.path)
    print(describe_file_write(new_backup.path), file=stream)
    if policy is not None:
        for file in _list_files_to_delete(new_backup, policy, is_written=True):
            print(f"Would delete {file}")
        _print_kept_backups(new_backup, policy)
    print(DRY_RUN_SUMMARY, file=stream)


def _list_command_backups(directory: Path) -> Sequence[BackupFile]:
    """Return a directory's backups without the server's daily backups, which have their own retention."""
    return [backup for backup in list_backups(directory) if not backup.is_made_by_server()]


def _list_files_to_delete(new_backup: BackupFile, policy: RetentionPolicy, *, is_written: bool) -> Sequence[Path]:
    directory = new_backup.path.parent
    with use_invoker_privileges():
        expired_backups = policy.select_expired(_list_command_backups(directory), new_backup, is_written=is_written)
        return [*(backup.path for backup in expired_backups), *list_abandoned_files(directory, new_backup.made)]


def _free_disk_space(new_backup: BackupFile, policy: RetentionPolicy) -> None:
    """Delete expired backups ahead of the new backup. A failure is reported when retention runs again afterwards."""
    with suppress(OSError):
        _delete_files(_list_files_to_delete(new_backup, policy, is_written=False))


def _delete_files(files: Sequence[Path]) -> None:
    with use_invoker_privileges():
        for file in files:
            file.unlink(missing_ok=True)
            print(f"{file} deleted")


def _print_kept_backups(new_backup: BackupFile, policy: RetentionPolicy) -> None:
    """Name the backups that retention never deletes, so that they don't stay unnoticed."""
    with use_invoker_privileges():
        backups = _list_command_backups(new_backup.path.parent)
    for backup in backups:
        if policy.covers(backup, new_backup) and backup.is_dated_after(new_backup.made):
            print(
                f"Warning: {backup.path} is dated in the future, so retention neither counts nor deletes that backup. "
                "Check this host's clock. If the clock is right, delete the file or move it to another directory.",
                file=sys.stderr,
            )
    foreign_backups = [backup for backup in backups if not policy.covers(backup, new_backup)]
    for cluster, cluster_backups in group_by_cluster(foreign_backups).items():
        print(
            f"Kept {describe_cluster_backups(cluster_backups)}, because retention deletes only backups with this "
            f"cluster's ID. To let retention delete them too, add --backup.previous-cluster={cluster} (with Helm, add "
            f'"{cluster}" to backup.previousClusters).'
        )
