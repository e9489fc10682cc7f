"""The folders that the agent creates. Everything here blocks, and raises OSError: call it in a thread.

A configured mode also applies to existing folders, but only to those that the agent created, which bear a mark. Earlier
versions left none: without it, a folder counts if it holds nothing but what the agent puts there. If the configuration
asks for it, such a folder is opened, but not closed: somebody may have opened it by hand for a service.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

import msgspec

from acme_manager.agent.files.layout import VERSIONS, Paths
from acme_manager.agent.files.permissions import FileRights, change_mode, read_rights

OWNER_MAY = 0o700  # what an agent that is not root needs itself
_NEW, _PASS_THROUGH, _NOT_THE_OWNER = 0o700, 0o711, 0o077
_MARK = "user.acme-manager.created"

_PATIENCE = 30.0  # seconds to wait for a lock; a change takes milliseconds
_LOOK = 0.01


class Differing(msgspec.Struct, frozen=True, kw_only=True):
    """A folder whose mode is not the right one. Only if it is `ours`, the agent changes that."""

    folder: Path
    mode: int
    right: int
    ours: bool = True

    def __str__(self) -> str:
        return f"the mode of {self.folder} is {self.mode:04o} instead of {self.right:04o}"


def make_folder(folder: Path, mode: int | None) -> None:
    """Create a folder and its missing parents, each with this mode, and each flushed to disk before its contents."""
    if folder.is_dir():
        return
    make_folder(folder.parent, mode)
    new_folder(folder, _NEW if mode is None else mode)
    _mark(folder)
    flush(folder.parent)


def new_folder(folder: Path, mode: int) -> None:
    """Create a folder with this mode, whatever the umask is."""
    folder.mkdir(exist_ok=True)
    change_mode(folder, mode)
    with _opened(folder, os.O_NOFOLLOW) as descriptor:
        _leave_to_owner(descriptor, folder.parent)


def _leave_to_owner(new: int, folder: Path) -> None:
    """Give what root has created to the owner of its folder: an agent that is not root could not go on with it."""
    owner = folder.stat()
    if owner.st_uid and not os.geteuid():
        with suppress(OSError):  # on some file systems, the mount decides
            os.fchown(new, owner.st_uid, owner.st_gid)


@contextmanager
def _opened(folder: Path, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def make_folders(paths: Paths, mode: int | None) -> None:
    """Create the folders for a certificate, and give existing ones the right mode.

    `mode` is for `certificate_dir` and the issuer's folder in it. Every user may pass through the folders below
    `certificate_dir/.acme-manager`, but not list them. The public names are links through them, so services that don't
    run as root need that. The files have modes of their own.
    """
    make_folder(paths.certificate.parent, mode)
    make_folder(paths.versions, _PASS_THROUGH)
    for one in differing_folders(paths, mode):
        if one.ours:
            change_mode(one.folder, one.right)
    for folder in _public(paths):
        if mode is not None and read_rights(folder).mode == mode and _holds_only_ours(paths.store, folder):
            _mark(folder)


def differing_folders(paths: Paths, mode: int | None) -> Iterator[Differing]:
    """Yield the existing folders of a certificate that have another mode than they should; see make_folders."""
    for folder in _public(paths):
        if mode is not None and folder.is_dir() and (found := read_rights(folder).mode) != mode:
            ours = _is_marked(folder) or (found | mode == mode and _holds_only_ours(paths.store, folder))
            yield Differing(folder=folder, mode=found, right=mode, ours=ours and mode & OWNER_MAY == OWNER_MAY)
    for folder in (*takewhile(lambda one: one != paths.store.parent, paths.versions.parents), paths.versions):
        if folder.is_dir():
            found = folder.stat().st_mode & 0o777
            if not found & _NOT_THE_OWNER:  # otherwise somebody has decided who may pass
                yield Differing(folder=folder, mode=found, right=_PASS_THROUGH)


def closed_to(paths: Paths, uid: int, gids: Collection[int], mode: int | None) -> Path | None:
    """Return the first folder on the way to a certificate's files that keeps a user out, once all modes are right."""
    corrected = {one.folder.resolve(): one.right for one in differing_folders(paths, mode) if one.ours}
    ends = [paths.certificate.parent.resolve(), *([] if paths.plain else [paths.versions.resolve()])]
    for folder in dict.fromkeys(one for end in ends for one in (*reversed(end.parents), end)):
        if folder.is_dir():
            rights = read_rights(folder)
            rights = rights.with_mode(corrected.get(folder, rights.mode))
        else:
            below = folder.is_relative_to(paths.store.resolve())
            new = _PASS_THROUGH if below else _NEW if mode is None else mode
            rights = FileRights(uid=os.geteuid(), gid=os.getegid(), mode=new)
        if uid and not rights.let_pass(uid, gids):
            return folder
    return None


def flush(folder: Path) -> None:
    """Flush the names in a folder to disk. If that fails, they are there all the same, and a crash may take them."""
    with _opened(folder) as descriptor, suppress(OSError):
        os.fsync(descriptor)


def _public(paths: Paths) -> dict[Path, None]:
    """Return `certificate_dir` and, for an unnamed certificate, the issuer's folder in it."""
    return dict.fromkeys((paths.store.parent, paths.certificate.parent))


def _mark(folder: Path) -> None:
    with suppress(OSError):  # not every file system has such attributes
        os.setxattr(folder, _MARK, b"")


def _is_marked(folder: Path) -> bool:
    with suppress(OSError):
        return os.getxattr(folder, _MARK) == b""
    return False


def _holds_only_ours(store: Path, folder: Path) -> bool:
    return _look_through(store, folder, folder.stat().st_mtime_ns)


@lru_cache
def _look_through(store: Path, folder: Path, _changed_at: int) -> bool:
    """Return whether a folder holds nothing but our links, our records, and folders of issuers."""

    def is_ours(one: Path) -> bool:
        if one.is_symlink():
            return Path(os.path.normpath(folder / one.readlink())).is_relative_to(os.path.normpath(store))
        return one.name.startswith(VERSIONS) or (store / one.name).is_dir()

    return all(map(is_ours, folder.iterdir()))


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """Create a file, readable only by its owner, that is on disk when the block ends. Raises OSError."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        _leave_to_owner(file.fileno(), path.parent)
        yield file
        file.flush()
        os.fsync(file.fileno())


@contextmanager
def replaced(path: Path, beside: Path) -> Iterator[BinaryIO]:
    """Create such a file `beside` another one, or none, and have it take that place atomically. Raises OSError."""
    beside.unlink(missing_ok=True)
    with new_file(beside) as file:
        yield file
    beside.replace(path)
    flush(path.parent)


def write_whole(path: Path, text: str) -> None:
    """Replace one of our files atomically, readable only by its owner. Raises OSError."""
    with replaced(path, path.with_name(f"{path.name}.new")) as file:
        file.write(text.encode())


@contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep others out while the block runs. Raises OSError, also if another agent does not release the lock.

    The folder itself is locked, so there is no file to leave behind. It ends with the process.
    """
    with _opened(folder) as descriptor:
        _lock(descriptor, folder)
        yield


def _lock(descriptor: int, folder: Path) -> None:
    until = time.monotonic() + _PATIENCE
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > until:
                raise TimeoutError(
                    errno.ETIMEDOUT, "another agent process keeps the directory locked", str(folder)
                ) from None
            time.sleep(_LOOK)
        except OSError:  # some network file systems can't lock a folder: there, only one agent may use it
            return
        else:
            return
