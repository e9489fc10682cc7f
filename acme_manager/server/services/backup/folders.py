"""The folders that hold the server's own backups. All functions block, and raise OSError."""

from __future__ import annotations

import os
import shutil
from datetime import datetime
from pathlib import Path

from acme_manager.common.portable.atomic_files import AtomicWriter
from acme_manager.common.util.service_manager import is_in_container
from acme_manager.server.services.backup.directory import (
    UNKNOWN_CLUSTER,
    BackupFile,
    RetentionPolicy,
    delete_unused_markers,
    list_abandoned_files,
    list_backups,
    select_newest_backup,
)

KEPT_DAYS = 7
_LOCAL_FOLDER_NAME = "backups"
_MIN_FREE_BYTES = 200 << 20  # embedded storage shares the disk, and needs 144 MB to keep its reserve


def choose_local_folder(storage_path: Path) -> Path:
    """Return the folder of a node's own backups, which is beside the folder of storage if possible.

    The folder is inside that of storage if the parent is read-only, or would be lost with a container.
    """
    beside = storage_path.parent / _LOCAL_FOLDER_NAME
    inside = storage_path / _LOCAL_FOLDER_NAME
    for existing_folder in (inside, beside):
        if os.access(existing_folder, os.W_OK):
            return existing_folder
    is_parent_read_only = os.access(storage_path.parent, os.F_OK) and not os.access(storage_path.parent, os.W_OK)
    is_container_volume = is_in_container() and os.path.ismount(storage_path)
    return inside if is_parent_read_only or is_container_volume else beside


def find_newest_backup(folder: Path, cluster: str, now: datetime) -> BackupFile | None:
    """Return the newest usable backup that a cluster's servers have written to a folder."""
    return select_newest_backup(_list_own_backups(folder, cluster), now) if folder.is_dir() else None


def _list_own_backups(folder: Path, cluster: str) -> list[BackupFile]:
    return [backup for backup in list_backups(folder) if backup.cluster == cluster and backup.is_made_by_server()]


def apply_retention(newest: BackupFile, kept_days: int) -> None:
    """Delete the server's expired backups beside its newest backup. Age doesn't count, because clocks can be wrong."""
    # The markers identify the server's own backups, even if their names have no cluster ID.
    policy = RetentionPolicy(keep=kept_days, one_per_day=True, previous_clusters=(UNKNOWN_CLUSTER,))
    folder = newest.path.parent
    for backup in policy.select_expired(_list_own_backups(folder, newest.cluster), newest, is_written=True):
        backup.path.unlink(missing_ok=True)
    delete_unused_markers(folder)


def prepare_local_folder(folder: Path) -> None:
    """Create a folder that only this node writes to, remove partial files, and check that another backup fits."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for partial_file in folder.glob(".*.new"):
        partial_file.unlink()
    largest_size = max((backup.path.stat().st_size for backup in list_backups(folder)), default=0)
    require_space_for_storage(folder, largest_size)


def require_space_for_storage(folder: Path, planned_bytes: int = 0) -> None:
    """Raise OSError if embedded storage would run short of disk space after `planned_bytes` are written."""
    if shutil.disk_usage(folder).free - planned_bytes < _MIN_FREE_BYTES:
        raise OSError(f"the disk is almost full: a backup would leave less than {_MIN_FREE_BYTES >> 20} MB for storage")


def is_on_own_disk(path: Path, state_folder: Path) -> bool:
    """Return True if a file or folder, which need not exist yet, is on the file system of `/` or the server's data."""
    own_devices = {folder.stat().st_dev for folder in (Path("/"), state_folder) if folder.exists()}
    nearest_path = next(candidate for candidate in (path, *path.absolute().parents) if candidate.exists())
    return nearest_path.stat().st_dev in own_devices


def require_mounted(folder: Path, state_folder: Path) -> None:
    """Raise OSError unless a folder exists on another file system than `/` and the server's data."""
    if not folder.is_dir():
        raise OSError("the folder does not exist, or its file system is not mounted")
    if is_on_own_disk(folder, state_folder):
        raise OSError("the folder is on the server's own disk: no other file system is mounted there")


def copy_to_mounted_folder(backup: BackupFile, folder: Path, now: datetime) -> BackupFile:
    """Copy a backup unless the folder is up to date, and return the folder's newest backup."""
    require_mounted(folder, backup.path.parent)
    newest = find_newest_backup(folder, backup.cluster, now)
    if newest is None or newest.made < backup.made:
        for abandoned_file in list_abandoned_files(folder, now):
            abandoned_file.unlink(missing_ok=True)
        newest = BackupFile(backup.made, backup.cluster, folder / backup.path.name)
        _copy_atomically(backup.path, newest.path)
        newest.mark_as_made_by_server()
    apply_retention(newest, KEPT_DAYS)
    return newest


def _copy_atomically(source: Path, target: Path) -> None:
    """Copy a file. A symbolic link at the target is replaced, not followed: other machines may write to the folder."""
    with AtomicWriter(target) as writer, source.open("rb") as content:
        shutil.copyfileobj(content, writer.file)
        writer.commit()
