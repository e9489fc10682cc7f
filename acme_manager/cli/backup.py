"""`acme-manager-server backup FILE` and `restore FILE`."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from prometheus_client import CollectorRegistry

from acme_manager.cli.prompts import beside, checked
from acme_manager.cli.server_user import as_invoker, in_folder, open_named
from acme_manager.config.model import Config, Flags
from acme_manager.domain.times import rfc3339
from acme_manager.errors import wrong_flag
from acme_manager.services.audit.outbox import HostCommand, noted
from acme_manager.services.backup.backup import BackupReader, BackupStart, Restoring, Saving, noting_backup, prefixes_of
from acme_manager.services.backup.encryption import (
    Identity,
    Recipient,
    decrypt,
    encrypt,
    read_identities,
    read_recipient,
)
from acme_manager.services.runtime.storage import open_storage
from acme_manager.storage.packing import PackingStorage
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import read_text, replacement

_CONNECTIONS = 8


async def back_up(config: Config, flags: Flags, file: Path) -> None:
    """Write all data in storage to an encrypted file. If `file` is a directory, create a timestamped file in it.

    Raises ConfigInvalid, BackupInvalid, OSError and storage errors.
    """
    started_at = SystemClock().now()
    file = in_folder(file, f"acme-manager-{started_at:%Y%m%dT%H%M%SZ}.age")
    start = BackupStart(id=secrets.token_hex(8), made=rfc3339(started_at))
    command = HostCommand("backup", "storage.backup", str(file), f"for {', '.join(flags.backup_recipient)}")
    async with (
        open_storage(config, flags, CollectorRegistry(), connections=_CONNECTIONS) as storage,
        noting_backup(storage, config.vault.certificate_prefix, started_at, flags.backup_interval),
    ):
        recipients = _recipients(flags)
        writer = Saving(storage=storage, prefixes=prefixes_of(config.vault))
        async with noted(config.vault, command):
            with replacement(file, as_invoker) as output:
                await encrypt(output, recipients, partial(writer.run, start))
    summary = f"certificates: {writer.certificates}, tokens: {writer.tokens}, secrets in total: {writer.secrets}"
    print(f"{file} written and verified; {summary}", file=beside(file))
    print(
        f"The backup does not include {flags.config_path}, {flags.env_config_path} or the files they refer to. Back "
        "those files up separately. Keep the backup's decryption key in a different place from this backup and "
        "from the copies of those files.",
        file=beside(file),
    )


async def restore(config: Config, flags: Flags, file: Path) -> None:
    """Validate a whole backup file, then restore it into the configured storage.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError and storage errors.
    """
    with as_invoker():
        identities = _identities(flags)

    with open_named(file) as backup_file:
        validating_reader = BackupReader()
        await decrypt(backup_file, identities, validating_reader.take)
        start, end = validating_reader.close()
        async with open_storage(
            config, flags, CollectorRegistry(), connections=_CONNECTIONS, may_create=True
        ) as storage:
            packing_storage = PackingStorage(storage, lambda: end.format)
            restorer = Restoring(storage=packing_storage, prefixes=prefixes_of(config.vault))
            await restorer.begin(start, end, replacing=flags.backup_replace, empty=validating_reader.empty)
            backup_file.seek(0)
            async with noted(config.vault, HostCommand("restore", "storage.restore", str(file), start.made)):
                await decrypt(backup_file, identities, BackupReader(restorer.write).take)
                await restorer.end()
    print(
        f"{end.secrets} secrets restored, as of {start.made} (the time of the backup). Start the server on this host "
        "first. Then add other nodes with `acme-manager-server invite`; do not copy this node's data to them."
    )


def _recipients(flags: Flags) -> Sequence[Recipient]:
    if not flags.backup_recipient:
        message = "is missing: set it to the age or SSH public key to encrypt the backup to (age-keygen creates one)"
        raise wrong_flag("-backup.recipient", message)
    return [checked("-backup.recipient", read_recipient, recipient) for recipient in flags.backup_recipient]


def _identities(flags: Flags) -> Sequence[Identity]:
    passphrase_file = flags.backup_passphrase_file
    identity_file = flags.backup_identity_file
    passphrase = ""
    if passphrase_file:
        passphrase = checked(
            "-backup.passphrase-file", lambda path: read_text(Path(path)).rstrip("\r\n"), passphrase_file
        )
    if not identity_file:
        message = "is missing: set it to the file with the private key that matches the backup's -backup.recipient"
        raise wrong_flag("-backup.identity-file", message)
    return checked(
        "-backup.identity-file", lambda path: read_identities(Path(path).read_bytes(), passphrase), identity_file
    )
