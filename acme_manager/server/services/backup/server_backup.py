"""Writes a backup from which `restore` can rebuild a server on an empty machine."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import BinaryIO

import trio
from msgspec.structs import replace

from acme_manager.common.config.embedded import MISSING_SECRET_MESSAGE
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import BackupInvalid
from acme_manager.server.services.backup.backup import BackupCreator, BackupHeader
from acme_manager.server.services.backup.configuration import read_node_configuration
from acme_manager.server.services.backup.encryption import Recipient, derive_recipient_keys, encrypt_and_verify
from acme_manager.server.services.backup.secret_keys import derive_key_file


async def write_server_backup(
    output: BinaryIO,
    creator: BackupCreator,
    header: BackupHeader,
    config: Config,
    flags: Flags,
    recipients: Sequence[Recipient] = (),
) -> None:
    """Write and verify a backup of the data and of this node's configuration, authenticated by the storage secret.

    With `recipients`, only their private keys decrypt the backup. Otherwise, the storage secret does. Raises OSError,
    BackupInvalid and storage errors.
    """
    secret = config.embedded.secret if config.embedded else None
    if secret is None:
        raise BackupInvalid(f"storage.embedded.secret_file {MISSING_SECRET_MESSAGE}")
    configuration = await trio.to_thread.run_sync(read_node_configuration, config, flags, abandon_on_cancel=True)
    await encrypt_and_verify(
        output,
        recipients or derive_recipient_keys(derive_key_file(secret)),
        partial(creator.stream_backup, replace(header, configuration=configuration), storage_secret=secret),
    )
