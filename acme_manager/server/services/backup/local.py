"""Writes the server's backups to the node's own disk."""

from __future__ import annotations

import hmac
import os
import secrets
import tempfile
from pathlib import Path
from typing import BinaryIO

import trio

from acme_manager.common.config.model import EmbeddedConfig
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.common.util.files import open_for_atomic_replace
from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.backup import folders
from acme_manager.server.services.backup.backup import BackupCreator, BackupHeader, get_backup_prefixes
from acme_manager.server.services.backup.directory import BackupFile, name_new_backup
from acme_manager.server.services.backup.encryption import describe_recipients, parse_recipient_key
from acme_manager.server.services.backup.server_backup import write_server_backup
from acme_manager.server.services.backup.status import BACKUP_INTERVAL
from acme_manager.server.services.runtime.dependencies import NodeDeps

_BACKUP_TIMEOUT_SECONDS = 3600.0
_KEPT_UPGRADE_DAYS = 3
_MAX_CERTIFICATES_DURING_SETUP = 10


class LocalBackups:
    """The backups beside embedded storage. Methods raise OSError, BackupInvalid, InvalidRequest and storage errors."""

    def __init__(self, deps: NodeDeps, embedded: EmbeddedConfig, audit: AuditLog) -> None:
        self.folder = folders.choose_local_folder(embedded.path)
        self.upgrade_folder = self.folder / "before-upgrade"
        self._deps = deps
        self._audit = audit
        self._digest_key = embedded.secret.derive_key("backup setup digest") if embedded.secret else b""
        self._digest_file = trio.Path(self.folder / ".setup-digest")
        self._lock = trio.Lock()

    async def find_newest(self, folder: Path) -> BackupFile | None:
        """Return this cluster's newest backup in one of the two folders."""
        next_backup = await self._name_next_backup(self._deps.raw_storage, folder)
        return await trio.to_thread.run_sync(folders.find_newest_backup, folder, next_backup.cluster, next_backup.made)

    async def find_current(self) -> BackupFile | None:
        """Return the newest backup, unless that backup is a day old, or the setup has changed since."""
        newest = await self.find_newest(self.folder)
        if newest is None or self._deps.clock.now() - newest.made >= BACKUP_INTERVAL:
            return None
        stored_digest = await self._digest_file.read_bytes() if await self._digest_file.exists() else b""
        # A backup with more certificates stays current. Otherwise, a mistaken deletion would replace that backup.
        counts = range(self._count_setup_certificates(), _MAX_CERTIFICATES_DURING_SETUP + 1)
        return newest if stored_digest in map(self._compute_setup_digest, counts) else None

    async def back_up_if_due(self) -> BackupFile:
        """Return the current backup, or else make a new backup."""
        return await self.find_current() or await self._back_up()

    async def _back_up(self) -> BackupFile:
        """Make a backup, which replaces an earlier backup of the same day."""
        async with self._lock:
            digest = self._compute_setup_digest(self._count_setup_certificates())
            backup = await self._write_backup(self._deps.raw_storage, self.folder, folders.KEPT_DAYS)
            await self._digest_file.write_bytes(digest)
        return backup

    async def back_up_before_upgrade(self) -> BackupFile:
        """Make a backup that daily backups don't displace, also of unconverted storage. The caller checks storage."""
        async with self._lock:
            return await self._write_backup(self._deps.unguarded_raw_storage, self.upgrade_folder, _KEPT_UPGRADE_DAYS)

    async def back_up_for_download(self, max_bytes: int) -> tuple[str, bytes]:
        """Return the file name and up to `max_bytes` of a new backup, which is not kept and displaces no backup."""
        async with self._lock:
            backup = await self._name_next_backup(self._deps.raw_storage, self.folder)
            await trio.to_thread.run_sync(folders.prepare_local_folder, self.folder)
            with tempfile.TemporaryFile(dir=self.folder) as output:
                await self._write_content(self._deps.raw_storage, output, backup)
                output.seek(0)
                return backup.path.name, await trio.to_thread.run_sync(output.read, max_bytes)

    def _count_setup_certificates(self) -> int:
        return min(len(self._deps.state.certificates), _MAX_CERTIFICATES_DURING_SETUP)

    def _compute_setup_digest(self, certificate_count: int) -> bytes:
        """Return a value that changes with `config.yml`, the storage secret, and each of the first certificates.

        Without the certificates, a new installation would have only an empty backup during its first day.
        """
        setup = f"{self._deps.settings.config.digest} {certificate_count}"
        return hmac.digest(self._digest_key, setup.encode(), "sha256")

    def _make_creator(self, storage: Storage) -> BackupCreator:
        return BackupCreator(storage=storage, prefixes=get_backup_prefixes(self._deps.settings.vault))

    async def _name_next_backup(self, storage: Storage, folder: Path) -> BackupFile:
        identity = await self._make_creator(storage).read_storage_identity()
        return name_new_backup(folder, self._deps.clock.now(), identity.id)

    async def _write_content(self, storage: Storage, output: BinaryIO, backup: BackupFile) -> None:
        config = self._deps.settings.config
        recipients = list(map(parse_recipient_key, config.backup.recipients))
        header = BackupHeader(id=secrets.token_hex(8), made=format_rfc3339(backup.made), cluster=backup.cluster)
        await write_server_backup(
            output, self._make_creator(storage), header, config, self._deps.context.flags, recipients
        )

    async def _write_backup(self, storage: Storage, folder: Path, kept_days: int) -> BackupFile:
        config = self._deps.settings.config
        backup = await self._name_next_backup(storage, folder)
        await trio.to_thread.run_sync(folders.prepare_local_folder, folder)
        timeout_error = OSError(f"the backup did not finish within {_BACKUP_TIMEOUT_SECONDS:g} s")
        with raise_on_timeout(_BACKUP_TIMEOUT_SECONDS, timeout_error), open_for_atomic_replace(backup.path) as output:
            await self._write_content(storage, output, backup)
            await trio.to_thread.run_sync(os.fsync, output.fileno())  # so that closing doesn't block the event loop
            folders.require_space_for_storage(folder)
        self._audit.record_action(
            actor=SYSTEM_ACTOR,
            action="storage.backup",
            subject=Ref(kind=ObjectKind.FILE, name=str(backup.path)),
            detail=f"for {describe_recipients(config.backup.recipients)}",
        )
        await trio.to_thread.run_sync(backup.mark_as_made_by_server)
        await trio.to_thread.run_sync(folders.apply_retention, backup, kept_days)
        return backup
