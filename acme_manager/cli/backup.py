"""`acme-manager-server backup FILE` and `restore FILE`."""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.cli.prompts import choose_message_stream, parse_flag_value
from acme_manager.cli.server_user import open_seekable_as_invoker, resolve_output_path, use_invoker_privileges
from acme_manager.config.model import Config, Flags
from acme_manager.domain.times import format_rfc3339
from acme_manager.errors import BackupInvalid, make_flag_error
from acme_manager.services.audit.outbox import AuditedCommand, audit_command
from acme_manager.services.backup.backup import (
    BackupCreator,
    BackupHeader,
    BackupReader,
    BackupRestorer,
    get_backup_prefixes,
    track_backup_outcome,
)
from acme_manager.services.backup.encryption import (
    Identity,
    Recipient,
    decrypt_to_callback,
    encrypt_and_verify,
    parse_private_keys,
    parse_recipient_key,
)
from acme_manager.services.runtime.storage import open_storage
from acme_manager.storage.embedded.folder import StorageFolder
from acme_manager.storage.packing import PackingStorage
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import open_for_atomic_replace, read_text_file

_STORAGE_CONNECTIONS = 8
_BACKUP_FILE_NAME = re.compile(r"acme-manager-\d{8}T\d{6}Z\.age")


async def write_backup(config: Config, flags: Flags, file: Path) -> None:
    """Write all data in storage to an encrypted file. If `file` is a directory, create a timestamped file in it.

    Raises ConfigInvalid, BackupInvalid, OSError and storage errors.
    """
    started_at = SystemClock().now()
    directory = file
    file = resolve_output_path(file, f"acme-manager-{started_at:%Y%m%dT%H%M%SZ}.age")
    if flags.backup_keep and file.parent != directory:
        raise make_flag_error("-backup.keep", f"needs a directory for the backups, but {directory} is not a directory")
    config = await _locate_storage_to_back_up(config, flags)
    start = BackupHeader(id=secrets.token_hex(8), made=format_rfc3339(started_at))
    command = AuditedCommand("backup", "storage.backup", str(file), f"for {', '.join(flags.backup_recipient)}")
    async with (
        open_storage(config, flags, CollectorRegistry(), connections=_STORAGE_CONNECTIONS) as storage,
        track_backup_outcome(storage, config.vault.certificate_prefix, started_at, flags.backup_interval),
    ):
        recipients = _parse_backup_recipients(flags)
        writer = BackupCreator(storage=storage, prefixes=get_backup_prefixes(config.vault))
        await writer.require_used_storage()
        async with audit_command(config.vault, command):
            with open_for_atomic_replace(file, use_invoker_privileges) as output:
                await encrypt_and_verify(output, recipients, partial(writer.stream_backup, start))
    summary = f"certificates: {writer.certificates}, tokens: {writer.tokens}, secrets in total: {writer.secrets}"
    print(f"{file} written and verified; {summary}", file=choose_message_stream(file))
    print(
        f"The backup does not include {flags.config_path}, {flags.env_config_path} or the files they refer to. Back "
        "those files up separately. Keep the backup's decryption key in a different place from this backup and "
        "from the copies of those files.",
        file=choose_message_stream(file),
    )
    if flags.backup_keep:
        _delete_old_backups(file, flags.backup_keep)


async def _locate_storage_to_back_up(config: Config, flags: Flags) -> Config:
    """Return the configuration with the storage of `-backup.from`. Raises BackupInvalid if there is no local data."""
    embedded = config.embedded
    if embedded is None:
        if flags.backup_from:
            raise make_flag_error("-backup.from", "is only for embedded storage: remove the flag to back up Vault")
        return config
    if flags.backup_from:
        from acme_manager.services.runtime.storage_node import locate_remote_storage

        return attrs.evolve(config, vault=await locate_remote_storage(embedded, config.vault, flags.backup_from))
    if StorageFolder(embedded.path).is_new:
        host = embedded.kubernetes.service if embedded.kubernetes else "NODE"
        raise BackupInvalid(
            f"there is no storage data in {embedded.path}, so there is nothing to back up. Run the command on a node "
            f"of the cluster, or add -backup.from={host}"
        )
    return config


def _list_backups_oldest_first(directory: Path) -> list[Path]:
    return sorted(file for file in directory.iterdir() if _BACKUP_FILE_NAME.fullmatch(file.name))


def _delete_old_backups(new_backup: Path, keep: int) -> None:
    """Delete all but `keep` backups in the directory of the new backup, which stays even if the clock was wrong."""
    with use_invoker_privileges():
        other_backups = [file for file in _list_backups_oldest_first(new_backup.parent) if file != new_backup]
        for file in other_backups[::-1][keep - 1 :]:
            file.unlink(missing_ok=True)
            print(f"{file} deleted")


def _find_newest_backup(directory: Path) -> Path:
    backups = _list_backups_oldest_first(directory)
    if not backups:
        raise BackupInvalid(f"{directory} contains no file named acme-manager-TIME.age: specify the backup's file")
    print(f"Restoring {backups[-1]}")
    return backups[-1]


async def restore_backup(config: Config, flags: Flags, file: Path) -> None:
    """Validate a whole backup file, then restore it into the configured storage. A directory means its newest backup.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError and storage errors.
    """
    with use_invoker_privileges():
        identities = _load_decryption_identities(flags)
        if file.is_dir():  # noqa: ASYNC240 the command does nothing else meanwhile
            file = _find_newest_backup(file)

    with open_seekable_as_invoker(file) as backup_file:
        validating_reader = BackupReader()
        await decrypt_to_callback(backup_file, identities, validating_reader.feed_chunk)
        start, end = validating_reader.finish_and_verify()
        async with open_storage(
            config, flags, CollectorRegistry(), connections=_STORAGE_CONNECTIONS, may_create=True
        ) as storage:
            packing_storage = PackingStorage(storage, lambda: end.format)
            restorer = BackupRestorer(storage=packing_storage, prefixes=get_backup_prefixes(config.vault))
            await restorer.prepare_storage(
                start, end, replace_existing=flags.backup_replace, is_backup_empty=validating_reader.empty
            )
            backup_file.seek(0)
            async with audit_command(config.vault, AuditedCommand("restore", "storage.restore", str(file), start.made)):
                await decrypt_to_callback(backup_file, identities, BackupReader(restorer.restore_secrets).feed_chunk)
                await restorer.finish_restore()
    print(f"{end.secrets} secrets restored, as of {start.made} (the time of the backup). {_describe_next_step(config)}")


def _describe_next_step(config: Config) -> str:
    if config.embedded is None:
        return "Start the servers."
    if config.embedded.kubernetes is not None:
        return "Start the StatefulSet. All pods except the one with this volume must have empty volumes."
    return (
        "Start the server on this host first. Other nodes get the data when they join with empty storage; do not copy "
        "this node's data to them."
    )


def _parse_backup_recipients(flags: Flags) -> Sequence[Recipient]:
    if not flags.backup_recipient:
        message = "is missing: set it to the age or SSH public key to encrypt the backup to (age-keygen creates one)"
        raise make_flag_error("-backup.recipient", message)
    return [
        parse_flag_value("-backup.recipient", parse_recipient_key, recipient) for recipient in flags.backup_recipient
    ]


def _load_decryption_identities(flags: Flags) -> Sequence[Identity]:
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
    return parse_flag_value(
        "-backup.identity-file", lambda path: parse_private_keys(Path(path).read_bytes(), passphrase), identity_file
    )
