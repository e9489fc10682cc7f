"""Saves the data that `restore --backup.replace` is about to erase, as a backup for the key of the restore."""

from __future__ import annotations

import os
import secrets
import sys
import tempfile
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from shlex import quote

import attrs

from acme_manager.common.cli.server_user import STANDARD_STREAM, use_invoker_privileges
from acme_manager.common.config.model import Config
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import PrivilegeContextFactory, open_for_atomic_replace
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.cli.data.backup_keys import BackupKeys
from acme_manager.server.embedded_storage.folder import format_error_with_filename
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from acme_manager.server.services.backup.backup import BackupCreator, BackupHeader, get_backup_prefixes
from acme_manager.server.services.backup.encryption import derive_recipient_keys, encrypt_and_verify


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SafetyCopy:
    """The copy of the data in `storage` before `restored_file` replaces it.

    `identity` is the identity of the existing data.
    """

    config: Config
    storage: Storage
    identity: StorageIdentity | None
    restored_file: Path
    restore_keys: BackupKeys
    is_skipped: bool

    async def save(self) -> None:
        """Write the copy into the first directory that accepts it. Raises Conflict if no copy can be saved."""
        if self._reason_to_skip:
            print(f"The existing data is erased without a safety copy, because {self._reason_to_skip}.")
            return
        for directory, privileges in self._list_directories():
            try:
                await self._write(directory, privileges)
            except OSError as error:
                reason = format_error_with_filename(error)
                print(f"Warning: the existing data can't be saved in {directory}: {reason}", file=sys.stderr)
            except AcmeManagerError as error:
                raise _build_not_saved_error(f"{error}. Correct that error") from error
            else:
                return
        raise _build_not_saved_error("no directory is writable. Run the command in a writable directory")

    def print_dry_run(self) -> None:
        """Print where the copy would be saved. Raises Conflict if no directory is writable."""
        if self._reason_to_skip:
            print(f"Would erase the existing data without a safety copy, because {self._reason_to_skip}")
            return
        for directory, privileges in self._list_directories():
            with privileges():
                is_writable = os.access(directory, os.W_OK | os.X_OK, effective_ids=True)
            if is_writable:
                print(f"Would first save the existing data to a backup in {directory}")
                return
        raise _build_not_saved_error("no directory is writable. Run the command in a writable directory")

    @property
    def _reason_to_skip(self) -> str:
        if self.is_skipped:
            return "--backup.skip-safety-copy is set"
        if self.identity is not None and self.identity.restoring:
            return "that data is only a part of another backup, whose restore did not finish"
        if self.identity is not None and self.identity.test_copy:
            return "that data is a test copy"
        return ""

    def _list_directories(self) -> Sequence[tuple[Path, PrivilegeContextFactory]]:
        """Return the directories for the copy, the most durable first, with the privileges to write there.

        In its own directories, the server must own the copy: it removes foreign files from embedded storage.
        """
        directories: dict[Path, PrivilegeContextFactory] = {}
        if self.config.embedded is not None:
            directories[self.config.embedded.path.resolve()] = nullcontext
        with use_invoker_privileges():
            if self.restored_file != STANDARD_STREAM and self.restored_file.is_file():
                directories.setdefault(self.restored_file.resolve().parent, use_invoker_privileges)
        if self.config.common.rootpath_certificate is not None:
            directories.setdefault(self.config.common.rootpath_certificate.resolve(), nullcontext)
        for find_directory in (os.getcwd, tempfile.gettempdir):
            with suppress(FileNotFoundError):
                directories.setdefault(Path(find_directory()), use_invoker_privileges)
        return list(directories.items())

    def _choose_keys(self) -> BackupKeys:
        """Return the keys of the copy. This node's secret replaces the backup's secret, which may have been retired."""
        node_secret = self.config.embedded.secret if self.config.embedded else None
        if self.restore_keys.own_key_file or node_secret is None:
            return self.restore_keys
        return BackupKeys(secrets=[node_secret])

    async def _write(self, directory: Path, privileges: PrivilegeContextFactory) -> None:
        now = SystemClock().now()
        cluster = self.identity.id if self.identity else ""
        header = BackupHeader(id=secrets.token_hex(8), made=format_rfc3339(now), cluster=cluster)
        # Retention and `restore DIRECTORY` ignore this name. The random part keeps earlier copies from being replaced.
        file = directory / f"before-restore-{now:%Y%m%dT%H%M%SZ}-{header.id[:6]}.age"
        creator = BackupCreator(
            storage=self.storage, prefixes=get_backup_prefixes(self.config.vault), allow_newer_format=True
        )
        keys = self._choose_keys()
        secret = next(iter(keys.secrets), None)
        with open_for_atomic_replace(file, privileges) as output:
            await encrypt_and_verify(
                output,
                derive_recipient_keys(keys.key_file),
                partial(creator.stream_backup, header, storage_secret=secret),
            )
        key_name = "the key in --backup.identity-file" if keys.own_key_file else "the storage secret"
        flag_advice = (
            "" if secret is None or secret in self.restore_keys.secrets else ", and without --backup.secret-file"
        )
        print(
            f"The existing data ({creator.totals}) was saved to {file}, encrypted for {key_name}. To undo the restore, "
            f"stop all nodes and repeat this command with {quote(str(file))} as the file{flag_advice}. Delete that "
            "file when you no longer need it.",
            flush=True,  # the restore may be killed
        )


def _build_not_saved_error(reason_and_advice: str) -> Conflict:
    return Conflict(
        f"nothing was restored, because the existing data can't be saved first: {reason_and_advice}, or add "
        "--backup.skip-safety-copy to erase the existing data without a copy"
    )
