"""Creates, locks and checks the agent's folders, and writes files atomically.

A configured mode also applies to existing folders, but only if the agent created them, which an extended attribute
marks. Earlier releases left no mark, so an unmarked folder counts as the agent's if it holds only the agent's files.
The mode of such a folder is widened if the configuration asks for it, but never narrowed: an administrator may have
opened the folder for a service.

Everything here blocks and may raise OSError: call it in a thread.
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

from acme_manager.agent.files.layout import VERSIONS_FOLDER_NAME, CertificatePaths
from acme_manager.agent.files.permissions import FilePermissions, chmod_preserving_acl, read_file_permissions
from acme_manager.common.portable.atomic_files import AtomicWriter, fsync_folder

OWNER_FULL_ACCESS = 0o700  # an agent that is not root needs these bits
_DEFAULT_FOLDER_MODE = 0o700
_TRAVERSE_ONLY_MODE = 0o711
_GROUP_AND_OTHER_BITS = 0o077
_CREATED_BY_AGENT_XATTR = "user.acme-manager.created"

_LOCK_TIMEOUT_SECONDS = 30.0  # a change holds the lock for milliseconds
_LOCK_POLL_INTERVAL_SECONDS = 0.01


class FolderModeMismatch(msgspec.Struct, frozen=True, kw_only=True):
    """A folder whose mode differs from the expected mode. The agent corrects it only if `is_managed` is set."""

    folder: Path
    mode: int
    expected_mode: int
    is_managed: bool = True

    def __str__(self) -> str:
        return f"the mode of {self.folder} is {self.mode:04o} instead of {self.expected_mode:04o}"


def create_folder_with_parents(folder: Path, mode: int | None) -> None:
    """Create a folder and its missing parents, each with this mode, and each flushed to disk before its contents."""
    if folder.is_dir():
        return
    create_folder_with_parents(folder.parent, mode)
    create_folder_with_mode(folder, _DEFAULT_FOLDER_MODE if mode is None else mode)
    _mark_as_created_by_agent(folder)
    fsync_folder(folder.parent)


def create_folder_with_mode(folder: Path, mode: int) -> None:
    """Create a folder with this mode, whatever the umask is."""
    folder.mkdir(exist_ok=True)
    chmod_preserving_acl(folder, mode)
    with _open_folder_descriptor(folder, os.O_NOFOLLOW) as descriptor:
        _chown_to_folder_owner(descriptor, folder.parent)


def _chown_to_folder_owner(descriptor: int, folder: Path) -> None:
    """If running as root, give a new file to the folder's owner, so that an agent that is not root can use it."""
    folder_stat = folder.stat()
    if folder_stat.st_uid and not os.geteuid():
        with suppress(OSError):  # on some file systems, the mount decides
            os.fchown(descriptor, folder_stat.st_uid, folder_stat.st_gid)


@contextmanager
def _open_folder_descriptor(folder: Path, flags: int = 0) -> Iterator[int]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def create_certificate_folders(paths: CertificatePaths, mode: int | None) -> None:
    """Create the folders for a certificate, and give existing ones the right mode.

    `mode` is for `certificate_dir` and the issuer's folder in it. Every user may pass through the folders below
    `certificate_dir/.acme-manager`, but not list them. The public names are links through them, so services that don't
    run as root need that. The files have modes of their own.
    """
    create_folder_with_parents(paths.certificate.parent, mode)
    create_folder_with_parents(paths.versions, _TRAVERSE_ONLY_MODE)
    for mismatch in find_folder_mode_mismatches(paths, mode):
        if mismatch.is_managed:
            chmod_preserving_acl(mismatch.folder, mismatch.expected_mode)
    for folder in _get_public_folders(paths):
        if (
            mode is not None
            and read_file_permissions(folder).mode == mode
            and _contains_only_agent_files(paths.store, folder)
        ):
            _mark_as_created_by_agent(folder)


def find_folder_mode_mismatches(paths: CertificatePaths, mode: int | None) -> Iterator[FolderModeMismatch]:
    """Yield a certificate's existing folders that have an unexpected mode; see `create_certificate_folders`."""
    for folder in _get_public_folders(paths):
        if mode is None or not folder.is_dir():
            continue
        actual_mode = read_file_permissions(folder).mode
        if actual_mode != mode:
            only_widens = actual_mode | mode == mode
            is_agent_folder = _is_marked_as_created_by_agent(folder) or (
                only_widens and _contains_only_agent_files(paths.store, folder)
            )
            is_usable_mode = mode & OWNER_FULL_ACCESS == OWNER_FULL_ACCESS
            yield FolderModeMismatch(
                folder=folder, mode=actual_mode, expected_mode=mode, is_managed=is_agent_folder and is_usable_mode
            )
    for folder in (*takewhile(lambda parent: parent != paths.store.parent, paths.versions.parents), paths.versions):
        if folder.is_dir():
            actual_mode = folder.stat().st_mode & 0o777
            if not actual_mode & _GROUP_AND_OTHER_BITS:  # otherwise an administrator has chosen who may traverse it
                yield FolderModeMismatch(folder=folder, mode=actual_mode, expected_mode=_TRAVERSE_ONLY_MODE)


def find_folder_blocking_user(
    paths: CertificatePaths, uid: int, gids: Collection[int], mode: int | None
) -> Path | None:
    """Return the first folder above a certificate's files that the user can't traverse, or None.

    Modes that the agent is going to correct count as already corrected.
    """
    corrected_modes = {
        mismatch.folder.resolve(): mismatch.expected_mode
        for mismatch in find_folder_mode_mismatches(paths, mode)
        if mismatch.is_managed
    }
    leaf_folders = [paths.certificate.parent.resolve(), *([] if paths.uses_plain_files else [paths.versions.resolve()])]
    for folder in dict.fromkeys(ancestor for leaf in leaf_folders for ancestor in (*reversed(leaf.parents), leaf)):
        if folder.is_dir():
            rights = read_file_permissions(folder)
            rights = rights.with_mode(corrected_modes.get(folder, rights.mode))
        elif folder in paths.store.parent.resolve().parents:
            continue  # systemd may create a missing parent of certificate_dir, with another mode
        else:
            if folder.is_relative_to(paths.store.resolve()):
                future_mode = _TRAVERSE_ONLY_MODE
            else:
                future_mode = _DEFAULT_FOLDER_MODE if mode is None else mode
            rights = FilePermissions(uid=os.geteuid(), gid=os.getegid(), mode=future_mode)
        if uid and not rights.can_user_traverse(uid, gids):
            return folder
    return None


def _get_public_folders(paths: CertificatePaths) -> dict[Path, None]:
    """Return `certificate_dir` and, for an unnamed certificate, the issuer's folder in it."""
    return dict.fromkeys((paths.store.parent, paths.certificate.parent))


def _mark_as_created_by_agent(folder: Path) -> None:
    with suppress(OSError):  # not every file system has extended attributes
        os.setxattr(folder, _CREATED_BY_AGENT_XATTR, b"")


def _is_marked_as_created_by_agent(folder: Path) -> bool:
    with suppress(OSError):
        return os.getxattr(folder, _CREATED_BY_AGENT_XATTR) == b""
    return False


def _contains_only_agent_files(store: Path, folder: Path) -> bool:
    return _contains_only_agent_files_cached(store, folder, folder.stat().st_mtime_ns)


@lru_cache
def _contains_only_agent_files_cached(store: Path, folder: Path, _mtime_ns: int) -> bool:
    """Return True if a folder holds only the agent's links, state files and issuer folders.

    `_mtime_ns` is part of the cache key, so that a changed folder is scanned again.
    """

    def is_agent_file(entry: Path) -> bool:
        if entry.is_symlink():
            return Path(os.path.normpath(folder / entry.readlink())).is_relative_to(os.path.normpath(store))
        return entry.name.startswith(VERSIONS_FOLDER_NAME) or (store / entry.name).is_dir()

    return all(map(is_agent_file, folder.iterdir()))


@contextmanager
def create_private_file(path: Path) -> Iterator[BinaryIO]:
    """Create a file, readable only by its owner, that is on disk when the block ends. Raises OSError."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        _chown_to_folder_owner(file.fileno(), path.parent)
        yield file
        file.flush()
        os.fsync(file.fileno())


@contextmanager
def replace_file_atomically(path: Path, temporary_path: Path) -> Iterator[BinaryIO]:
    """Yield a new private file at `temporary_path`, then rename it to `path` atomically. Raises OSError."""
    with AtomicWriter(path, temporary_path=temporary_path) as writer:
        _chown_to_folder_owner(writer.file.fileno(), path.parent)
        yield writer.file
        writer.commit()


def write_text_durably(path: Path, text: str) -> None:
    """Create or replace a file atomically, readable only by its owner. Raises OSError.

    Unlike `write_text_atomically`, which is for paths that a user has chosen, this function replaces a symbolic link
    instead of following it. The next write removes a temporary file that a crash has left.
    """
    with replace_file_atomically(path, path.with_name(f"{path.name}.new")) as file:
        file.write(text.encode())


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on a folder while the block runs.

    The folder itself is locked, so no lock file is left behind, and the lock is released when the process exits. Raises
    OSError, also if another agent does not release the lock in time.
    """
    with _open_folder_descriptor(folder) as descriptor:
        acquire_folder_lock(descriptor, folder)
        yield


def acquire_folder_lock(descriptor: int, folder: Path) -> None:
    """Lock an open folder until the descriptor is closed. Raises OSError as `lock_folder` does."""
    deadline = time.monotonic() + _LOCK_TIMEOUT_SECONDS
    while True:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    errno.ETIMEDOUT, "another agent process keeps the directory locked", str(folder)
                ) from None
            time.sleep(_LOCK_POLL_INTERVAL_SECONDS)
        except OSError:  # some network file systems can't lock a folder: there, only one agent may use it
            return
        else:
            return
