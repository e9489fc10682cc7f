"""Checks that only root can change a service's program and configuration, before root runs that program.

Even a configuration test loads modules and creates log files, so a user who can write the configuration could
become root.
"""

from __future__ import annotations

import grp
import os
import shlex
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from acme_manager.common.errors import AcmeManagerError

_ROOT_ID = 0
_MAX_SYMBOLIC_LINKS = 40  # in one path, as in Linux
_ACL_ATTRIBUTE = "system.posix_acl_access"


class WritableByOtherUser(AcmeManagerError):
    """A program was not run, because a user other than root can change what the program does."""


def require_writable_only_by_root(program: str, paths: Iterable[Path]) -> None:
    """Raise WritableByOtherUser if this process is root, and another user can write, replace or create a path."""
    if os.geteuid() != _ROOT_ID:
        return
    take_step = cache(_take_step)  # most paths have the same folders
    find_fix = cache(_find_fix)
    for path in paths:
        steps = list(_walk_existing_path(path, take_step))
        for step in steps:
            fix = find_fix(step, is_last=step == steps[-1])
            if fix:
                raise WritableByOtherUser(
                    f"{program} was not run, because a user other than root can write {step}, and could become root "
                    f"that way. Run `{fix} {shlex.quote(step)}`, and then this command again. To configure the "
                    "web server yourself instead, end the install command with `sudo sh -s -- --web-server=none`"
                )


def _take_step(folder: str, name: str) -> tuple[str | None, Path | None]:
    """Return an entry of a folder, or None if the entry is missing, and the entry's target if the entry is a link."""
    step = os.path.normpath(os.path.join(folder, name))  # noqa: PTH118 much faster
    try:
        is_link = stat.S_ISLNK(os.lstat(step).st_mode)
    except (OSError, ValueError):
        return None, None
    return step, Path(os.readlink(step)) if is_link else None  # noqa: PTH115 much faster


def _walk_existing_path(path: Path, take_step: Callable[[str, str], tuple[str | None, Path | None]]) -> Iterator[str]:
    """Yield each folder and link on the way to a file, and the file. For a missing file, end with the last folder."""
    current = "/"
    remaining = list(reversed(path.absolute().parts))
    link_count = 0
    while remaining and link_count <= _MAX_SYMBOLIC_LINKS:
        step, target = take_step(current, remaining.pop())
        if step is None:
            break
        yield step
        if target:
            link_count += 1
            remaining += reversed(target.parts)
        else:
            current = step
    yield current


def _find_fix(path: str, *, is_last: bool) -> str:
    """Return the command that takes write access away from other users; empty if no other user has write access."""
    status = os.lstat(path)
    if stat.S_ISLNK(status.st_mode):  # the owner of a link matters only in a sticky folder
        is_replaceable = status.st_uid != _ROOT_ID and Path(path).parent.stat().st_mode & stat.S_ISVTX
        return "chown -h root" if is_replaceable else ""
    if status.st_uid != _ROOT_ID:
        return "chown root"
    if stat.S_ISCHR(status.st_mode):  # a link to /dev/null disables a file
        return ""
    if status.st_mode & stat.S_ISVTX and not is_last:  # as in /tmp, others can add entries, but not replace root's
        return ""
    if status.st_mode & stat.S_IWOTH or (status.st_mode & stat.S_IWGRP and _has_other_group_users(path, status.st_gid)):
        return "chmod go-w"
    return ""


def _has_other_group_users(path: str, group_id: int) -> bool:
    """Return True if a file's group permissions may apply to another user. They also limit the entries of an ACL."""
    with suppress(OSError):  # the file system has no extended attributes
        if _ACL_ATTRIBUTE in os.listxattr(path):
            return True
    return group_id != _ROOT_ID or bool(set(grp.getgrgid(_ROOT_ID).gr_mem) - {"root"})
