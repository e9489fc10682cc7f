"""Prepares mounted folders for the server's backups: their owner, and their permission in the systemd unit."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import trio

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.files import describe_error_without_errno
from acme_manager.server.services.backup.folders import require_mounted
from acme_manager.server.services.backup.mounts import MountAccess

T = TypeVar("T")

DROP_IN_FILE = Path("/etc/systemd/system/acme-manager.service.d/backup-folders.conf")
_TIMER_LINK = Path("/etc/systemd/system/timers.target.wants/acme-manager-backup.timer")
_SUBFOLDER_NAME = "acme-manager-backups"
_MOUNT_TIMEOUT_SECONDS = 30.0
_HIDDEN_FOLDERS = ("/home", "/root", "/run/user", "/tmp", "/var/tmp", "/dev")  # noqa: S108 by the unit's sandbox
_MOUNT_DIRECTORIES = ("/mnt", "/media")
_UNIT_SYNTAX = re.compile(r'[\x00-\x1f"\\%]')


def is_backup_timer_enabled() -> bool:
    """Return True if the systemd timer makes backups on this host."""
    return _TIMER_LINK.is_symlink()


def name_backup_folder(path: str) -> Path:
    """Return the server's own folder below a path, so that its retention never deletes anybody else's backups."""
    folder = Path(os.path.normpath(Path(path).absolute()))
    return folder if folder.name == _SUBFOLDER_NAME else folder / _SUBFOLDER_NAME


def check_folder(folder: Path, state_folder: Path, *, is_sandboxed: bool) -> Path:
    """Return the path that systemd must make writable for a folder. Raises InvalidRequest if the folder is unusable."""
    return _access_folder(folder, partial(_find_writable_path, folder, state_folder, is_sandboxed=is_sandboxed))


def create_folder(folder: Path, state_folder: Path) -> bool:
    """Create a folder for the server's user, and return whether that user is the owner. Raises InvalidRequest."""
    return _access_folder(folder, partial(_create_for_server, folder, state_folder))


def format_drop_in(writable_paths: Sequence[Path]) -> str:
    """Return the drop-in for the server's unit, or an empty string if the unit needs none."""
    lines = "".join(f'ReadWritePaths="-{path}"\n' for path in sorted(set(writable_paths)))
    return f"# Written by `acme-manager-server backup-schedule`.\n[Service]\n{lines}" if lines else ""


def _access_folder(folder: Path, operation: Callable[[], T]) -> T:
    try:
        return trio.run(MountAccess().run, folder, operation, _MOUNT_TIMEOUT_SECONDS)
    except OSError as error:
        reason = describe_error_without_errno(error)
        raise InvalidRequest(f"backups can't be copied to {folder}: {reason}. No setting was changed") from None


def _find_writable_path(folder: Path, state_folder: Path, *, is_sandboxed: bool) -> Path:
    if folder.is_symlink():  # whoever can write to the share could redirect the change of the owner
        raise OSError("the folder is a symbolic link: use the link's target")
    require_mounted(folder if folder.exists() else folder.parent, state_folder)
    real_folder = folder.resolve()
    if is_sandboxed:
        if any(path.is_relative_to(hidden) for path in (folder, real_folder) for hidden in _HIDDEN_FOLDERS):
            raise OSError(f"the service can't access {', '.join(_HIDDEN_FOLDERS)}: mount the folder below /mnt")
        if _UNIT_SYNTAX.search(str(real_folder)):
            raise OSError("the path must not contain quotation marks, backslashes, % or control characters")
    mount_point = next((path for path in (real_folder, *real_folder.parents[:-1]) if path.is_mount()), real_folder)
    # With the parent, systemd doesn't have to look up a hanging mount when the server starts.
    return mount_point.parent if any(map(mount_point.parent.is_relative_to, _MOUNT_DIRECTORIES)) else mount_point


def _create_for_server(folder: Path, state_folder: Path) -> bool:
    folder.mkdir(mode=0o700, exist_ok=True)
    server = next(path for path in (state_folder, *state_folder.parents) if path.exists()).stat()
    if os.geteuid() == 0 and folder.name == _SUBFOLDER_NAME:
        with suppress(PermissionError):  # a file server may map or fix the owner
            os.chown(folder, server.st_uid, server.st_gid, follow_symlinks=False)
    return folder.stat().st_uid == server.st_uid
