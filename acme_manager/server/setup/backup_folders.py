"""Prepares mounted folders for the server's backups: their owner, and their permission in the systemd unit."""

from __future__ import annotations

import os
import pwd
import re
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import attrs
import trio

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.installation.host_commands import find_executable, run_host_command
from acme_manager.common.util.files import describe_error_without_errno, get_user_name
from acme_manager.server.services.backup.folders import require_mounted
from acme_manager.server.services.backup.mounts import MountAccess

T = TypeVar("T")

DROP_IN_FILE = Path("/etc/systemd/system/acme-manager.service.d/backup-folders.conf")
_SUBFOLDER_NAME = "acme-manager-backups"
_MOUNT_TIMEOUT_SECONDS = 30.0
_HIDDEN_FOLDERS = ("/home", "/root", "/run/user", "/tmp", "/var/tmp", "/dev")  # noqa: S108 by the unit's sandbox
_MOUNT_DIRECTORIES = ("/mnt", "/media")
_UNIT_SYNTAX = re.compile(r'[\x00-\x1f"\\%]')


@attrs.frozen
class ServerUser:
    """The user and primary group with which the server runs."""

    uid: int
    gid: int


def find_server_user(state_folder: Path, *, has_service: bool) -> ServerUser:
    """Return the user of the systemd service, or else the owner of the server's data.

    Until the service's first start, as after `join` or `restore`, the data is missing or belongs to root.
    """
    if has_service:
        name = run_host_command(["systemctl", "show", "--property=User", "--value", "acme-manager"]).strip()
        with suppress(KeyError):  # the unit names no user, or a numeric ID
            account = pwd.getpwnam(name)
            return ServerUser(account.pw_uid, account.pw_gid)
    owner = next(path for path in (state_folder, *state_folder.parents) if path.exists()).stat()
    return ServerUser(owner.st_uid, owner.st_gid)


def name_backup_folder(path: str) -> Path:
    """Return the server's own folder below a path, so that the path itself keeps its owner and mode."""
    folder = Path(os.path.normpath(Path(path).absolute()))
    return folder if folder.name == _SUBFOLDER_NAME else folder / _SUBFOLDER_NAME


def check_folder(folder: Path, state_folder: Path, *, is_sandboxed: bool) -> Path:
    """Return the path that systemd must make writable for a folder. Raises InvalidRequest if the folder is unusable."""
    return _access_folder(folder, partial(_find_writable_path, folder, state_folder, is_sandboxed=is_sandboxed))


def create_folder(folder: Path, user: ServerUser) -> None:
    """Create a folder for the server's user. Raises InvalidRequest unless that user can write to the folder."""
    _access_folder(folder, partial(_create_for_server, folder, user))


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
    # Unlike pathlib, os.path raises no error if a file server denies root access to the share's content.
    if os.path.islink(folder):  # noqa: PTH114 a user of the share could redirect the ownership change
        raise OSError("the folder is a symbolic link: use the link's target")
    require_mounted(folder if os.path.exists(folder) else folder.parent, state_folder)  # noqa: PTH110
    real_folder = folder.resolve()
    if is_sandboxed:
        if any(path.is_relative_to(hidden) for path in (folder, real_folder) for hidden in _HIDDEN_FOLDERS):
            raise OSError(f"the service can't access {', '.join(_HIDDEN_FOLDERS)}: mount the folder below /mnt")
        if _UNIT_SYNTAX.search(str(real_folder)):
            raise OSError("the path must not contain quotation marks, backslashes, % or control characters")
    mount_point = next(filter(os.path.ismount, (real_folder, *real_folder.parents[:-1])), real_folder)
    # With the parent, systemd doesn't have to look up a hanging mount when the server starts.
    return mount_point.parent if any(map(mount_point.parent.is_relative_to, _MOUNT_DIRECTORIES)) else mount_point


def _create_for_server(folder: Path, user: ServerUser) -> None:
    """Act as the server's user first, because a file server may map root to `nobody` (`root_squash`)."""
    _run_as_user(user, "mkdir", "-m", "700", folder)
    if _run_as_user(user, "test", "-w", folder):  # an existing folder keeps its owner, which may be another node's user
        return
    if folder.name == _SUBFOLDER_NAME:
        with suppress(PermissionError):  # on a new disk, only root can create the folder
            folder.mkdir(mode=0o700, exist_ok=True)
            os.chown(folder, user.uid, user.gid, follow_symlinks=False)
    if not _run_as_user(user, "test", "-w", folder):
        raise OSError(
            f"the server's user {get_user_name(user.uid)} has no access. Let user ID {user.uid} write to the folder "
            f"and enter its parent folders: with NFS on the file server, with SMB by the mount option uid={user.uid}"
        )


def _run_as_user(user: ServerUser, program: str, *arguments: str | Path) -> bool:
    """Return True if a command succeeds. Ownership alone says nothing about parent folders, ACLs and file servers."""
    switches_user = os.geteuid() == 0 and user.uid != 0
    try:
        result = subprocess.run(
            [find_executable(program) or program, *arguments],
            user=user.uid if switches_user else None,
            group=user.gid if switches_user else None,
            extra_groups=os.getgrouplist(get_user_name(user.uid), user.gid) if switches_user else None,
            stderr=subprocess.DEVNULL,
            timeout=_MOUNT_TIMEOUT_SECONDS,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise OSError("the file system does not respond") from None
    return result.returncode == 0
