"""Switches commands that root starts to the server's user, so that the server can use the files that they write.

Files named on the command line belong to the invoking user, and are accessed with that user's privileges: see
`use_invoker_privileges`.
"""

from __future__ import annotations

import os
import pwd
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

import structlog

from acme_manager.common.util.files import get_user_name

if TYPE_CHECKING:
    from acme_manager.common.config.model import Config
_log = structlog.get_logger(__name__)
_ROOT_ID = 0
STANDARD_STREAM = Path("-")


def switch_to_server_user(config: Config, *, permanently: bool = False) -> None:
    """Switch to the user who owns the server's files, if this process runs as root.

    Child processes can never regain root privileges. This process can, unless `permanently` is set.
    """
    if os.geteuid() != _ROOT_ID:
        return
    owner = _stat_server_data(config, existing_only=permanently)
    uid = owner.st_uid
    gid = owner.st_gid
    if uid == _ROOT_ID:
        return
    try:
        with suppress(KeyError):  # in a container, the UID may have no passwd entry
            gid = pwd.getpwuid(uid).pw_gid
        os.initgroups(get_user_name(uid), gid)
        os.setresgid(gid, gid, gid if permanently else _ROOT_ID)
        os.setresuid(uid, uid, uid if permanently else _ROOT_ID)
    except PermissionError:  # root without its usual capabilities, as in some containers
        return
    log = _log.info if permanently else _log.debug  # the output of a command should not begin with this line
    log("started as root; switched to the server's user", user=get_user_name(uid))


def _stat_server_data(config: Config, *, existing_only: bool) -> os.stat_result:
    """Return the file status of the server's data, or else of the directory in which the data will be created.

    With `existing_only`, only existing data counts, because it proves that the server can run as its owner.
    """
    storage_path = config.embedded.path if config.embedded else None
    for folder in filter(None, (storage_path, config.common.rootpath_account)):
        existing_path = next((path for path in (folder / "data" / "complete", folder) if path.exists()), None)
        if existing_path is not None:
            return existing_path.stat()
        if not existing_only:
            return next(parent for parent in folder.parents if parent.exists()).stat()
    return Path("/").stat()


@contextmanager
def use_invoker_privileges() -> Iterator[None]:
    """Run the block with the privileges of the user who started the command. The block must not await anything."""
    uid = os.geteuid()
    gid = os.getegid()
    if _ROOT_ID not in os.getresuid() or uid == _ROOT_ID:
        yield
        return
    os.seteuid(_ROOT_ID)
    os.setegid(_ROOT_ID)
    try:
        yield
    finally:
        os.setegid(gid)
        os.seteuid(uid)


def open_seekable_as_invoker(file: Path) -> BinaryIO:
    """Open a file that the user named, for repeated reading. Data from a pipe is copied to a temporary file.

    `-` is standard input.
    """
    with use_invoker_privileges():
        source = os.fdopen(os.dup(sys.stdin.fileno()), "rb") if file == STANDARD_STREAM else file.open("rb")
    if source.seekable():
        return source
    with source:
        seekable_copy = tempfile.TemporaryFile()  # noqa: SIM115
        shutil.copyfileobj(source, seekable_copy)
        seekable_copy.seek(0)
        return cast("BinaryIO", seekable_copy)


def resolve_output_path(path: Path, default_name: str) -> Path:
    """Return the output path that the user named, with `default_name` appended if the path is a directory.

    `-` is standard output.
    """
    if path == STANDARD_STREAM:
        return Path("/dev/stdout")
    with use_invoker_privileges():
        return path / default_name if path.is_dir() else path
