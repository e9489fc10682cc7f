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
    """Write everything in storage to an encrypted file; in a folder, it is named after the time.

    Raises ConfigInvalid, BackupInvalid, OSError, and what storage does.
    """
    began = SystemClock().now()
    file = in_folder(file, f"acme-manager-{began:%Y%m%dT%H%M%SZ}.age")
    start = BackupStart(id=secrets.token_hex(8), made=rfc3339(began))
    command = HostCommand("backup", "storage.backup", str(file), f"for {', '.join(flags.backup_recipient)}")
    async with (
        open_storage(config, flags, CollectorRegistry(), connections=_CONNECTIONS) as storage,
        noting_backup(storage, config.vault.certificate_prefix, began, flags.backup_interval),
    ):
        recipients, saving = _recipients(flags), Saving(storage=storage, prefixes=prefixes_of(config.vault))
        async with noted(config.vault, command):
            with replacement(file, as_invoker) as new:
                await encrypt(new, recipients, partial(saving.run, start))
    said = f"certificates: {saving.certificates}, tokens: {saving.tokens}, secrets in total: {saving.secrets}"
    print(f"{file} written and verified; {said}", file=beside(file))
    print(
        f"The backup does not include {flags.config_path}, {flags.env_config_path} or the files they refer to. Back "
        "those files up separately. Keep the backup's decryption key in a different place from this backup and "
        "from the copies of those files.",
        file=beside(file),
    )


async def restore(config: Config, flags: Flags, file: Path) -> None:
    """Write a backup to the storage in the configuration, after reading all of it once.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError, and what storage does.
    """
    with as_invoker():
        identities = _identities(flags)

    with open_named(file) as opened:
        whole = BackupReader()
        await decrypt(opened, identities, whole.take)
        start, end = whole.close()
        async with open_storage(
            config, flags, CollectorRegistry(), connections=_CONNECTIONS, may_create=True
        ) as storage:
            packing = PackingStorage(storage, lambda: end.format)
            restoring = Restoring(storage=packing, prefixes=prefixes_of(config.vault))
            await restoring.begin(start, end, replacing=flags.backup_replace, empty=whole.empty)
            opened.seek(0)
            async with noted(config.vault, HostCommand("restore", "storage.restore", str(file), start.made)):
                await decrypt(opened, identities, BackupReader(restoring.write).take)
                await restoring.end()
    print(
        f"{end.secrets} secrets restored, as of {start.made} (the time of the backup). Start the server on this host "
        "first. Then add other nodes with `acme-manager-server invite`; do not copy this node's data to them."
    )


def _recipients(flags: Flags) -> Sequence[Recipient]:
    if not flags.backup_recipient:
        missing = "is missing: set it to the age or SSH public key to encrypt the backup to (age-keygen creates one)"
        raise wrong_flag("-backup.recipient", missing)
    return [checked("-backup.recipient", read_recipient, one) for one in flags.backup_recipient]


def _identities(flags: Flags) -> Sequence[Identity]:
    secret, file = flags.backup_passphrase_file, flags.backup_identity_file
    passphrase = (
        checked("-backup.passphrase-file", lambda it: read_text(Path(it)).rstrip("\r\n"), secret) if secret else ""
    )
    if not file:
        missing = "is missing: set it to the file with the private key that matches the backup's -backup.recipient"
        raise wrong_flag("-backup.identity-file", missing)
    return checked("-backup.identity-file", lambda it: read_identities(Path(it).read_bytes(), passphrase), file)
