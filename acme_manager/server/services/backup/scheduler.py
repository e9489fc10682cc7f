"""Makes the daily backups, their copies in mounted folders, and the backup before a new storage format.

Every node makes its own backups, so that any surviving disk has them. The files are the only state: a restart neither
skips nor repeats a backup.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, Unavailable
from acme_manager.common.util.files import describe_error_without_errno
from acme_manager.domain.cluster import formats
from acme_manager.server.services.backup.directory import BackupFile
from acme_manager.server.services.backup.folders import copy_to_mounted_folder, is_on_own_disk
from acme_manager.server.services.backup.local import LocalBackups
from acme_manager.server.services.backup.mounts import MountAccess
from acme_manager.server.services.backup.status import BackupLocation, BackupStatus, LocationKind, has_daily_backups
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_COPY_TIMEOUT_SECONDS = 240.0  # a slower copy continues in its thread, and a later run finds the file
_STAT_TIMEOUT_SECONDS = 10.0
_MAX_ERROR_CHARS = 300


class BackupScheduler:
    """Brings each folder up to date. A failure is published, and the next run tries again."""

    def __init__(self, deps: NodeDeps, local: LocalBackups, status: BackupStatus) -> None:
        self._deps = deps
        self._local = local
        self._status = status
        self._mounts = MountAccess()
        self._locations: dict[Path, BackupLocation] = {}

    async def make_due_backups(self) -> None:
        """Make the backups and copies that are due. Raises Unavailable, which the worker retries after a failover."""
        config = self._deps.settings.config
        local = self._local
        used_folders = [local.upgrade_folder]
        await self._update_folder("before_upgrade", local.upgrade_folder, self._back_up_before_upgrade_if_due)
        if has_daily_backups(config):
            used_folders += [local.folder, *config.backup.folders]
            backup = await self._update_folder("local", local.folder, local.back_up_if_due)
            if backup is not None:
                for folder in config.backup.folders:
                    await self._update_folder("mounted", folder, partial(self._copy, backup, folder))
        self._locations = {folder: self._locations[folder] for folder in used_folders if folder in self._locations}
        self._publish_locations()
        if config.embedded is not None and config.embedded.snapshot_path is not None:
            await self._locate_snapshots(config.embedded.snapshot_path)

    async def _locate_snapshots(self, folder: Path) -> None:
        """Find out whether snapshots leave this node's disk."""
        check = partial(is_on_own_disk, folder, self._local.folder.parent)
        with suppress(OSError):  # the snapshots then fail too, and report that themselves
            self._status.are_snapshots_on_own_disk = await self._mounts.run(folder, check, _STAT_TIMEOUT_SECONDS)

    async def _back_up_before_upgrade_if_due(self) -> BackupFile | None:
        """Make a backup in the earlier storage format: at the start, and before this node switches the format."""
        await self._deps.ring.storage.require_usable()
        state = self._deps.context.upgrade_backup
        if not state.is_due or self._deps.ring.get_data_format() >= formats.NEWEST:
            return await self._local.find_newest(self._local.upgrade_folder)
        backup = await self._local.back_up_before_upgrade()
        state.mark_as_made()
        return backup

    async def _copy(self, backup: BackupFile, folder: Path) -> BackupFile:
        copy = partial(copy_to_mounted_folder, backup, folder, self._deps.clock.now())
        return await self._mounts.run(folder, copy, _COPY_TIMEOUT_SECONDS)

    async def _update_folder(
        self, kind: LocationKind, folder: Path, update: Callable[[], Awaitable[BackupFile | None]]
    ) -> BackupFile | None:
        """Run an update, publish its outcome, and return the folder's newest backup, or None after a failure."""
        location = BackupLocation(node=self._deps.ring.name, kind=kind, folder=str(folder))
        backup = None
        try:
            backup = await update()
        except Unavailable:
            raise
        except (OSError, AcmeManagerError) as error:
            reason = describe_error_without_errno(error) if isinstance(error, OSError) else str(error)
            previous = self._locations.get(folder, location)
            location = replace(previous, error=reason[:_MAX_ERROR_CHARS])
            if not previous.error:
                _log.warning(
                    "backup failed, will retry every 5 minutes. Fix the cause shown in the error field",
                    folder=str(folder),
                    error=reason,
                    alerted_as="backup failed",
                )
        if backup is not None:
            location = replace(location, file=backup.path.name, made_at=backup.made)
        self._locations[folder] = location
        self._publish_locations()
        return backup

    def _publish_locations(self) -> None:
        self._status.publish([location for location in self._locations.values() if location.file or location.error])
