"""Selects the backup for a restore, and verifies the whole file before anything is changed."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from shlex import quote
from typing import BinaryIO

import attrs

from acme_manager.common.cli.server_user import open_seekable_as_invoker, use_invoker_privileges
from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.errors import BackupInvalid
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import describe_read_error
from acme_manager.server.cli.data.backup_keys import BackupKeys
from acme_manager.server.services.backup.backup import (
    BackupFooter,
    BackupHeader,
    BackupReader,
    BackupSecretRecord,
)
from acme_manager.server.services.backup.directory import (
    UNKNOWN_CLUSTER,
    BackupFile,
    describe_cluster_backups,
    group_by_cluster,
    list_backups,
    select_newest_backup,
)
from acme_manager.server.services.backup.encryption import (
    BackupKeyMismatch,
    Identity,
    decrypt_to_callback,
)

_SECRET_ADVICE = "Pass the secret that the server had at the time of the backup in --backup.secret-file"  # noqa: S105 not a secret


@attrs.frozen(kw_only=True, eq=False, repr=False)
class VerifiedBackup:
    """An open backup file that `keys` decrypt, and that `reader` has read to its end."""

    path: Path
    file: BinaryIO
    keys: BackupKeys
    reader: BackupReader
    header: BackupHeader
    footer: BackupFooter

    def authenticate(self, secrets: Sequence[StorageSecret]) -> StorageSecret:
        """Return the secret with which the backup was written. Raises BackupInvalid if that is none of `secrets`."""
        for secret in secrets:
            if self.reader.is_authenticated_by(secret):
                return secret
        advice = f"{_SECRET_ADVICE}. If the secret is right, the file was altered: use another backup"
        if self.footer.mac is None:
            advice = (
                "The file has no authentication code. To restore only the data of a file that you trust, provide the "
                "configuration, and use --backup.identity-file without --backup.secret-file"
            )
        raise BackupInvalid(f"the storage secret does not authenticate {self.path}. Nothing was changed. {advice}")

    async def read_secrets(self, on_secrets: Callable[[Sequence[BackupSecretRecord]], Awaitable[None]]) -> None:
        """Read the file again, and pass its secrets to the callback. Raises BackupInvalid if the file has changed."""
        self.file.seek(0)
        reader = BackupReader(on_secrets)
        await decrypt_to_callback(self.file, self.keys.identities, reader.feed_chunk)
        if reader.content_hash.digest() != self.reader.content_hash.digest():
            raise BackupInvalid(
                f"{self.path} was changed during the restore. Restore a local copy of the backup into empty storage"
            )


@asynccontextmanager
async def open_verified_backup(path: Path, keys: BackupKeys, *, is_dry_run: bool) -> AsyncIterator[VerifiedBackup]:
    """Open a backup, or the newest backup in a directory. Raises BackupInvalid and OSError."""
    with use_invoker_privileges():
        is_directory = path.is_dir()  # noqa: ASYNC240 the command does nothing else meanwhile
    if is_directory:
        path = await _find_newest_backup(path, keys.identities)
        print(f"The newest backup is {path}" if is_dry_run else f"Restoring {path}")
    with open_seekable_as_invoker(path) as file:
        reader = BackupReader()
        try:
            await decrypt_to_callback(file, keys.identities, reader.feed_chunk)
            header, footer = reader.finish_and_verify()
        except BackupInvalid as error:
            raise BackupInvalid(f"{_explain_rejection(error, path, keys)}. Nothing was changed") from None
        backup = VerifiedBackup(path=path, file=file, keys=keys, reader=reader, header=header, footer=footer)
        if keys.secrets:
            backup.authenticate(keys.secrets)
        yield backup


def _explain_rejection(error: BackupInvalid, path: Path, keys: BackupKeys) -> str:
    if keys.own_key_file or not isinstance(error, BackupKeyMismatch):
        return str(error)
    return (
        f"the storage secret does not open {path}: the secret is wrong, or the file is damaged. {_SECRET_ADVICE}. If "
        "the backup was encrypted for your own backup key, set --backup.identity-file"
    )


def _select_newest(backups: Sequence[BackupFile]) -> Path:
    """Return the newest backup, and warn of skipped files. A backup dated in the future is only the last resort."""
    now = SystemClock().now()
    with use_invoker_privileges():
        backups_with_content = [backup for backup in backups if backup.has_content()]
        newest = select_newest_backup(backups, now) or max(backups_with_content or backups)
    for backup in backups:
        if backup not in backups_with_content:
            if backup > newest:
                print(f"Warning: {backup.path} is empty, and was skipped.", file=sys.stderr)
        elif backup.is_dated_after(now):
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
