"""`backup`: the backups that a server with embedded storage makes itself."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.schema import register_section

NEEDS_EMBEDDED_STORAGE = (
    "needs embedded storage. With Vault, use Vault's own backups, or acme-manager-backup.timer (see backup.md in the "
    "manual)"
)
_PUBLIC_KEY = re.compile(r"age1[02-9ac-hj-np-z]{58}|ssh-(ed25519|rsa) .+")


@attrs.frozen(kw_only=True)
class BackupConfig:
    """`backup`. No route changes these settings, because they decide who gets all private keys."""

    daily: bool = True  # has no effect with Vault
    folders: Annotated[tuple[Path, ...], _read_folders] = ()  # on other file systems; each gets a copy
    recipients: Annotated[tuple[str, ...], _read_recipients] = ()  # empty: the storage secret decrypts the backups
    admin_downloads: bool = False  # `init` writes true


def _read_folders(value: Any) -> tuple[Path, ...]:
    """Read absolute paths without accessing the folders, whose mounts may hang."""
    return tuple(map(readers.read_absolute_path, readers.read_list(value)))


def _read_recipients(value: Any) -> tuple[str, ...]:
    recipients = tuple(recipient.strip() for recipient in readers.read_string_list(value))
    if not all(map(_PUBLIC_KEY.fullmatch, recipients)):  # the message omits the input, which may be a private key
        raise ValueError("must be a list of public keys like age1… or ssh-ed25519 …")
    return recipients


register_section(BackupConfig)
