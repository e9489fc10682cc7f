"""Commands that root starts act as the server's user, so that the server can use all that they write.

Files that people name on the command line are theirs, and used with their rights: `as_invoker`.
"""

from __future__ import annotations

import os
import pwd
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, cast

import structlog

from acme_manager.config.model import Config
from acme_manager.util.files import user_name

_log = structlog.get_logger(__name__)
_ROOT = 0


def act_as_server(config: Config, *, for_good: bool = False) -> None:
    """Take the rights of whoever owns what the server writes, if root has started this process.

    Programs that it starts never get root's rights back; this process only if not `for_good`.
    """
    if os.geteuid() != _ROOT:
        return
    owner = _owner(config, certain=for_good)
    user, group = owner.st_uid, owner.st_gid
    if user == _ROOT:
        return
    try:
        with suppress(KeyError):  # in a container, there may only be the number
            group = pwd.getpwuid(user).pw_gid
        os.initgroups(user_name(user), group)
        os.setresgid(group, group, group if for_good else _ROOT)
        os.setresuid(user, user, user if for_good else _ROOT)
    except PermissionError:  # root without its usual rights, as in some containers
        return
    log = _log.info if for_good else _log.debug  # the output of a command should not begin with this line
    log("started as root; switched to the server's user", user=user_name(user))


def _owner(config: Config, *, certain: bool) -> os.stat_result:
    """Return the state of what the server has written, or else of the folder in which it will.

    If that has to be `certain`, only what it has written counts: then it can work as that user.
    """
    storage = config.embedded.path if config.embedded else None
    for folder in filter(None, (storage, config.common.rootpath_account)):
        written = next((one for one in (folder / "data" / "complete", folder) if one.exists()), None)
        if written is not None:
            return written.stat()
        if not certain:
            return next(one for one in folder.parents if one.exists()).stat()
    return Path("/").stat()


@contextmanager
def as_invoker() -> Iterator[None]:
    """Use the rights of whoever has started this command while the block runs, which must not wait for anything."""
    user, group = os.geteuid(), os.getegid()
    if _ROOT not in os.getresuid() or user == _ROOT:
        yield
        return
    os.seteuid(_ROOT)
    os.setegid(_ROOT)
    try:
        yield
    finally:
        os.setegid(group)
        os.seteuid(user)


def open_named(file: Path) -> BinaryIO:
    """Open a file to read it more than once that people have named: what comes through a pipe is kept."""
    with as_invoker():
        opened = file.open("rb")
    if opened.seekable():
        return opened
    with opened:
        kept = tempfile.TemporaryFile()  # noqa: SIM115
        shutil.copyfileobj(opened, kept)
        kept.seek(0)
        return cast("BinaryIO", kept)


def in_folder(file: Path, name: str) -> Path:
    """Return a path for a new file that people have named: in a folder, it has this name."""
    with as_invoker():
        return file / name if file.is_dir() else file
