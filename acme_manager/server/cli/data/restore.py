"""`acme-manager-server restore FILE`."""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from shlex import quote
from typing import BinaryIO

from prometheus_client import CollectorRegistry

from acme_manager.common.cli.prompts import parse_flag_value
from acme_manager.common.cli.server_user import open_seekable_as_invoker, use_invoker_privileges
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import BackupInvalid, make_flag_error
from acme_manager.common.storage.packing import PackingStorage
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import describe_read_error, read_text_file
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.cli.data.copy_mode import require_isolated_test_copy
from acme_manager.server.cli.data.pre_restore_backup import SafetyCopy
from acme_manager.server.cli.data.storage_flags import DryRunFlags
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, open_storage_for_dry_run
from acme_manager.server.embedded_storage.folder import StorageFolder
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from acme_manager.server.services.audit.outbox import AuditedCommand, audit_command
from acme_manager.server.services.backup.backup import (
    BackupHeader,
    BackupReader,
    BackupRestorer,
    BackupSecretRecord,
    get_backup_prefixes,
    list_stored_keys,
)
from acme_manager.server.services.backup.directory import (
    UNKNOWN_CLUSTER,
    BackupFile,
    describe_cluster_backups,
    group_by_cluster,
    is_cluster_id,
    list_backups,
    parse_backup_name,
)
from acme_manager.server.services.backup.encryption import (
    Identity,
    decrypt_to_callback,
    parse_private_keys,
    unlock_key_file,
)
from acme_manager.server.services.runtime.storage import open_storage

_STORAGE_CONNECTIONS = 8


async def restore_backup(config: Config, flags: DryRunFlags, file: Path) -> None:
    """Validate a whole backup file, then restore it into the configured storage. A directory means its newest backup.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError and storage errors.
    """
    if flags.backup_skip_safety_copy and not flags.backup_replace:
        raise make_flag_error("-backup.skip-safety-copy", "has no effect without -backup.replace: remove the flag")
    require_isolated_test_copy(config, flags)
    with use_invoker_privileges():
        key_file, identities = _load_backup_key(flags)
        is_directory = file.is_dir()  # noqa: ASYNC240 the command does nothing else meanwhile
    if is_directory:
        file = await _find_newest_backup(file, identities)
        print(f"The newest backup is {file}" if flags.dry_run else f"Restoring {file}")

    with open_seekable_as_invoker(file) as backup_file:
        if flags.dry_run:
            await _print_dry_run(config, flags, file, backup_file, key_file)
            return
        validating_reader = BackupReader()
        await decrypt_to_callback(backup_file, identities, validating_reader.feed_chunk)
        start, end = validating_reader.finish_and_verify()
        async with open_storage(
            config, flags, CollectorRegistry(), connections=_STORAGE_CONNECTIONS, may_create=True
        ) as storage:
            packing_storage = PackingStorage(storage, lambda: end.format)
            restorer = BackupRestorer(
                storage=packing_storage,
                prefixes=get_backup_prefixes(config.vault),
                as_test_copy=config.common.test_copy,
            )
            safety_copy = await _inspect_existing_data(config, flags, restorer, file, start, key_file)
            overwritten = await restorer.prepare_storage(
                start,
                end,
                replace_existing=flags.backup_replace,
                is_backup_empty=validating_reader.empty,
                before_erasing=safety_copy.save,
            )
            backup_file.seek(0)
            async with audit_command(
                config.vault,
                AuditedCommand("restore", "storage.restore", Ref(kind=ObjectKind.FILE, name=str(file)), start.made),
            ):
                await decrypt_to_callback(backup_file, identities, BackupReader(restorer.restore_secrets).feed_chunk)
                await restorer.finish_restore(overwritten)
    print(f"{end.secrets} secrets restored, as of {start.made} (the time of the backup). {_describe_next_step(config)}")


async def _inspect_existing_data(
    config: Config, flags: Flags, restorer: BackupRestorer, file: Path, header: BackupHeader, key_file: bytes
) -> SafetyCopy:
    """Warn if storage holds the data of another cluster, and return the unsaved safety copy of the existing data."""
    identity = await restorer.read_existing_identity()
    if identity is not None and not identity.restoring and not identity.test_copy:
        _compare_clusters(file, header, identity)
    return SafetyCopy(
        config=config,
        storage=restorer.storage,
        identity=identity,
        restored_file=file,
        key_file=key_file,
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


def _select_newest(backups: Sequence[BackupFile]) -> Path:
    """Return the newest of the sorted backups. A backup that is dated in the future is only the last resort."""
    now = SystemClock().now()
    past_backups = [backup for backup in backups if not backup.is_dated_after(now)]
    newest = (past_backups or backups)[-1]
    for backup in backups:
        if backup.is_dated_after(now):
            outcome = "is used only because no backup has a plausible date"
            if backup != newest:
                outcome = "was skipped. To restore that backup, specify its file in place of the directory"
            print(
                f"Warning: {backup.path} is dated in the future, so its age is unknown. The backup {outcome}. Check "
                "this host's clock.",
                file=sys.stderr,
            )
    return newest.path


async def _find_newest_backup(directory: Path, identities: Sequence[Identity]) -> Path:
    """Return the newest backup in a directory. Raises BackupInvalid unless all backups there are of one cluster."""
    with use_invoker_privileges():
        backups = list_backups(directory)
    if not backups:
        raise BackupInvalid(
            f"{directory} contains no file named acme-manager-TIME-CLUSTER.age: specify the backup's file"
        )
    backups_by_cluster = group_by_cluster(backups)
    if len(backups_by_cluster) == 1:
        if len(backups) > 1 and backups[-1].cluster == UNKNOWN_CLUSTER:
            print(
                f"The names of the backups in {directory} have no cluster ID, so they are taken to be of one cluster."
            )
        return _select_newest(backups)
    lines = [f"{directory} has backups of several clusters, so nothing was restored:"]
    for cluster_backups in backups_by_cluster.values():
        newest = _select_newest(cluster_backups)
        contents = await _describe_contents(newest, identities)
        lines.append(f"  {describe_cluster_backups(cluster_backups)}. The newest is {quote(str(newest))} ({contents}).")
    lines.append(
        "A cluster gets a new ID when it is restored or starts with empty storage. Repeat the command with the file of "
        "your choice in place of the directory (with Helm, set restore.file to the file's name)."
    )
    raise BackupInvalid("\n".join(lines))


async def _describe_contents(file: Path, identities: Sequence[Identity]) -> str:
    """Return the totals of a backup, or why the backup can't be restored."""
    reader = BackupReader()
    try:
        with open_seekable_as_invoker(file) as backup_file:
            await decrypt_to_callback(backup_file, identities, reader.feed_chunk)
        reader.finish_and_verify()
    except OSError as error:
        return describe_read_error(error)
    except BackupInvalid as error:
        return str(error)
    return str(reader.totals)


async def _print_dry_run(config: Config, flags: Flags, file: Path, backup_file: BinaryIO, key_file: bytes) -> None:
    """List the secrets that the restore would change. Then raise the error with which the restore would stop."""
    prefixes = get_backup_prefixes(config.vault)
    backup_keys = set[str]()

    async def collect_keys(secrets: Sequence[BackupSecretRecord]) -> None:
        backup_keys.update(f"{prefixes[secret.below]}/{secret.key}" for secret in secrets)

    reader = BackupReader(collect_keys)
    await decrypt_to_callback(backup_file, parse_private_keys(key_file), reader.feed_chunk)
    header, footer = reader.finish_and_verify()
    print(f"The backup was made at {header.made}; {reader.totals}")
    if config.embedded is not None and StorageFolder(config.embedded.path).is_new:
        print(f"Would create storage in {config.embedded.path}")
        _print_secret_changes(backup_keys, ())
    else:
        async with open_storage_for_dry_run(config, flags) as storage:
            restorer = BackupRestorer(storage=storage, prefixes=prefixes, as_test_copy=config.common.test_copy)
            existing_keys = await list_stored_keys(storage, prefixes)
            if await restorer.is_interrupted_restore_of(header):
                print("Would continue an interrupted restore of this backup")
                _print_secret_changes(backup_keys.difference(existing_keys), ())
            else:
                safety_copy = await _inspect_existing_data(config, flags, restorer, file, header, key_file)
                if flags.backup_replace or not existing_keys:
                    erased_keys = set(restorer.select_keys_to_erase(existing_keys))
                    kept_keys = set(existing_keys) - erased_keys
                    _print_secret_changes(backup_keys - kept_keys, erased_keys)
                    for key in sorted(kept_keys):
                        print(f"Would keep {key}, and add the backup's entries")
                await restorer.require_replaceable(
                    existing_keys, footer, replace_existing=flags.backup_replace, is_backup_empty=reader.empty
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


def _load_backup_key(flags: Flags) -> tuple[bytes, Sequence[Identity]]:
    """Return the unlocked content of the identity file, and its keys. The file may be a pipe, so it is read once."""
    passphrase_file = flags.backup_passphrase_file
    identity_file = flags.backup_identity_file
    passphrase = ""
    if passphrase_file:
        passphrase = parse_flag_value(
            "-backup.passphrase-file", lambda path: read_text_file(Path(path)).rstrip("\r\n"), passphrase_file
        )
    if not identity_file:
        message = "is missing: set it to the file with the private key that matches the backup's -backup.recipient"
        raise make_flag_error("-backup.identity-file", message)

    def load_key_file(path: str) -> tuple[bytes, Sequence[Identity]]:
        content = unlock_key_file(Path(path).read_bytes(), passphrase)
        return content, parse_private_keys(content)

    return parse_flag_value("-backup.identity-file", load_key_file, identity_file)
