"""The folders of embedded storage and of its scheduled snapshots: their layout, permissions and lock."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from pathlib import Path

import msgspec
import trio

from acme_manager.common.config.embedded import SOCKET_NAME
from acme_manager.common.errors import EmbeddedStorageFailed, EmbeddedStorageUnusable
from acme_manager.common.net.errors import iter_error_chain
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.common.util.files import (
    ChildPathDescriptor,
    describe_write_error,
    get_user_name,
    open_for_atomic_replace,
    write_text_atomically,
)
from acme_manager.common.util.service_manager import is_in_pod
from acme_manager.domain.clock_skew import is_recorded_in_future

DATA_FOLDER = "data"
_LOCK_FILE = "lock"
_IGNORED_NAME_PREFIXES = ("data.old", "lost+found")
_LEGACY_KEY_FILES = ("seal.key", "previous-seal.key", "tls.key", "tls.pem", "ca.pem", "openbao.json")
_RESERVE_BYTES = 48 << 20  # both of OpenBao's files grow by 16 MB at a time
_DISK_FULL_BYTES = 1 << 20
_MIN_FREE_BYTES_FOR_RESERVE = 3 * _RESERVE_BYTES
_LOW_SPACE_BYTES = 10**9
_LOCK_TIMEOUT_SECONDS = 8.0  # longer than OpenBao takes to exit after its server was killed (parent_watchdog.py)
_RESOURCE_SHORTAGE_ERRNOS = frozenset(
    {errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
)


def describe_resource_shortage(error: BaseException) -> str:
    """Return the lack of disk space, file descriptors or memory that caused an error, or an empty string."""
    numbers = (
        cause.errno
        for cause in iter_error_chain(error)
        if isinstance(cause, OSError) and cause.errno in _RESOURCE_SHORTAGE_ERRNOS
    )
    return next((os.strerror(number) for number in numbers if number), "")


def format_error_with_filename(error: BaseException) -> str:
    """Return an error in words, with the file that it is about."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error)


class DataMarker(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the marker file in `data/`: the node that owns the data, and the OpenBao version that wrote it.

    `forced` counts how often a new cluster was forced from this data. `alone` makes this node the only member at its
    next start.
    """

    node_id: str
    version: str = ""
    cluster: str = ""
    forced: int = 0
    alone: bool = False


class StorageFolder(msgspec.Struct, frozen=True):
    """A storage folder that this process has locked. OpenBao inherits `lock`, so the lock outlives every writer.

    `data/` without its marker is incomplete: it was being created or copied from other nodes, and nothing relies on it.
    """

    path: Path
    lock: int = -1  # -1 for commands that run beside the server, which holds the lock

    data = ChildPathDescriptor(DATA_FOLDER)  # OpenBao's database
    socket = ChildPathDescriptor(SOCKET_NAME)  # at which OpenBao answers this host's requests
    temporary = ChildPathDescriptor("tmp")  # OpenBao passes all data of a snapshot through this folder
    log = ChildPathDescriptor("log")  # OpenBao's
    # The marker exists if copies of the data may have been made while its keys were beside it.
    exposed_copies_marker = ChildPathDescriptor(f"{DATA_FOLDER}/open-copies")

    @property
    def is_locked_by_this_process(self) -> bool:
        """False for a command that runs beside the server."""
        return self.lock >= 0

    def check_free_space(self) -> tuple[int, bool]:
        """Return the free bytes on the disk, and whether space is low. A full disk stops OpenBao."""
        disk = shutil.disk_usage(self.path)
        return disk.free, disk.free < min(_LOW_SPACE_BYTES, disk.total / 10)

    def write_disk_probe(self) -> None:
        """Write and sync a byte. The call blocks for as long as the disk hangs."""
        with (self.path / "pulse").open("wb", buffering=0) as file:
            file.write(b".")
            os.fsync(file.fileno())

    @property
    def data_marker(self) -> DataMarker | None:
        """The marker in `data/`; None if there is no complete data."""
        try:
            return msgspec.json.decode((self.data / "complete").read_bytes(), type=DataMarker)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise EmbeddedStorageUnusable(
                f"{self.data / 'complete'} is damaged: {error}; restore this file from a backup"
            ) from error

    @property
    def is_new(self) -> bool:
        """True if the folder has never had complete data."""
        return not (self.data / "complete").exists()

    def write_data_marker(self, marker: DataMarker) -> None:
        """Mark the data as complete: from here on, it is kept."""
        write_text_atomically(self.data / "complete", msgspec.json.encode(marker).decode())

    def maintain_space_reserve(self, *, full: bool = False) -> None:
        """Set space aside while there is enough, and give it to OpenBao once the disk is full, or its quota used up.

        Raft writes before OpenBao answers anything, so without space there would be no reads either.
        """
        reserve = self.path / "reserve"
        free = shutil.disk_usage(self.path).free
        if full or free < _DISK_FULL_BYTES:
            reserve.unlink(missing_ok=True)
        elif free > _MIN_FREE_BYTES_FOR_RESERVE and not reserve.exists():
            with open_for_atomic_replace(reserve) as file:
                os.posix_fallocate(file.fileno(), 0, _RESERVE_BYTES)

    def remove_legacy_key_files(self) -> None:
        """Remove the keys that earlier releases have left beside the data, and note that copies of it may have them."""
        key_files = [self.path / name for name in _LEGACY_KEY_FILES if (self.path / name).exists()]
        if key_files and self.data.exists():
            with suppress(OSError):  # a full disk is no reason to keep the keys
                self.exposed_copies_marker.touch(mode=0o600)
        for file in (*key_files, *self.path.glob(".*.new")):  # the latter are of a node that was killed
            file.unlink(missing_ok=True)

    @property
    def skipped_members(self) -> Sequence[str]:
        """The members that an administrator has chosen not to wait for before new storage is created."""
        file = self.path / "without"
        return file.read_text().split() if file.exists() else ()

    def set_skipped_members(self, members: Sequence[str]) -> None:
        """Record the members that are not waited for before new storage is created."""
        write_text_atomically(self.path / "without", " ".join(members))

    @property
    def last_known_members(self) -> Sequence[str]:
        """The members of the StatefulSet when it was last read, for a start without the API server."""
        file = self.path / "members"
        return file.read_text().split() if file.exists() else ()

    def set_last_known_members(self, members: Sequence[str]) -> None:
        """Record the members of the StatefulSet."""
        write_text_atomically(self.path / "members", " ".join(members))

    def write_single_member_peers_file(self, node_id: str, address: str) -> None:
        """Let the next start of OpenBao make this node the only member of its cluster; OpenBao removes the file."""
        member = {"id": node_id, "address": address, "non_voter": False}
        write_text_atomically(self.data / "raft" / "peers.json", msgspec.json.encode([member]).decode())

    def get_old_data_path(self, marker: DataMarker) -> Path:
        """Return the path to which `move_data_aside` moves the data."""
        return self.path / f"data.old-{marker.cluster[:8]}-{marker.forced}"

    def move_data_aside(self, marker: DataMarker) -> Path:
        """Move the data aside before this node joins again. Only an older copy of the same data is overwritten."""
        old = self.get_old_data_path(marker)
        shutil.rmtree(old, ignore_errors=True)
        return self.data.rename(old)

    def reset_data(self) -> None:
        """Remove the data. OpenBao must not be running."""
        (self.data / "complete").unlink(missing_ok=True)  # first: what is half removed must not be used
        shutil.rmtree(self.data, ignore_errors=True)
        self.data.mkdir(mode=0o700)


@asynccontextmanager
async def open_storage_folder(path: Path) -> AsyncIterator[StorageFolder]:
    """Claim the folder; create it if it does not exist. Raises EmbeddedStorageFailed."""
    _prepare_storage_folder(path)
    async with lock_storage_folder(path) as lock:
        folder = StorageFolder(path, lock)
        folder.remove_legacy_key_files()
        yield folder


def _prepare_storage_folder(path: Path) -> None:
    """Create the folder if it does not exist, and see that it can be used. Raises EmbeddedStorageFailed."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        present = {entry.name for entry in path.iterdir()} - {"lost+found"}
        is_storage_folder = _LOCK_FILE in present or (path / "data" / "complete").exists()
        if present and not is_storage_folder:  # `data/` could be anything, and would be removed
            raise EmbeddedStorageUnusable(f"{path} contains other files; specify a new or empty directory for storage")
        _restrict_access(path)
        _remove_inaccessible_leftovers(path)
    except PermissionError as error:
        if path.exists():
            raise _make_wrong_owner_error(path, path) from error
        raise EmbeddedStorageUnusable(f"{path} can't be created: {error.strerror}") from error
    except OSError as error:
        if describe_resource_shortage(error):
            raise EmbeddedStorageFailed(
                f"{path} can't be used at the moment: {error.strerror}. Free up disk space, memory or file "
                "descriptors, as the error indicates, then try again"
            ) from error
        raise EmbeddedStorageUnusable(
            f"{path} can't be used for storage: {describe_write_error(error, path)}"
        ) from error


def _restrict_access(path: Path) -> None:
    """Keep other users out of the folder, because OpenBao lets everybody use its socket. Raises PermissionError.

    After a change of a pod's user ID, Kubernetes grants access through `fsGroup`, and nobody can change the owner.
    """
    try:
        path.chmod(0o700)
    except PermissionError:
        if not is_in_pod() or path.stat().st_mode & stat.S_IRWXO or not os.access(path, os.W_OK):
            raise


def _remove_inaccessible_leftovers(path: Path) -> None:
    """Remove temporary files that a command run as root has left. Raises EmbeddedStorageUnusable for other files."""
    for file in (*path.iterdir(), *(path / DATA_FOLDER).rglob("*")):
        if file.name.startswith(_IGNORED_NAME_PREFIXES) or os.access(file, os.R_OK | os.W_OK):
            continue
        if file.parent != path or file.name in {DATA_FOLDER, _LOCK_FILE}:
            raise _make_wrong_owner_error(file, path)
        try:
            file.rmdir() if file.is_dir() else file.unlink()
        except OSError:
            raise _make_wrong_owner_error(file, path) from None


def _make_wrong_owner_error(file: Path, path: Path) -> EmbeddedStorageUnusable:
    owner = get_user_name(file.lstat().st_uid)
    server_user = get_user_name(os.geteuid())
    remedy = f"Run as root: chown -R {server_user} {path}"
    if is_in_pod():
        remedy = "In the pod's security context, restore runAsUser, or set fsGroup and `fsGroupChangePolicy: Always`"
    return EmbeddedStorageUnusable(f"{file} belongs to {owner}, but the server runs as {server_user}. {remedy}")


@asynccontextmanager
async def lock_storage_folder(path: Path) -> AsyncIterator[int]:
    """Lock a folder while the block runs; yield the descriptor, with which other processes can inherit the lock.

    After a kill -9, the killed server's OpenBao holds the lock for a moment longer. Raises EmbeddedStorageFailed.
    """
    try:
        lock = os.open(path / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise EmbeddedStorageFailed(
            f"{path} can't be used: {error.strerror}. Check the directory's permissions and free disk space"
        ) from error
    try:
        in_use_error = EmbeddedStorageFailed(
            f"{path} is in use by another server process on this host, or by its OpenBao process; "
            "stop that process first"
        )
        with raise_on_timeout(_LOCK_TIMEOUT_SECONDS, in_use_error):
            while not _try_lock(lock, path):  # noqa: ASYNC110 we can only poll
                await trio.sleep(0.05)
        yield lock
    finally:
        os.close(lock)


def is_storage_folder_locked(path: Path) -> bool:
    """Return whether a server, or its OpenBao, has claimed the folder."""
    with suppress(OSError), (path / _LOCK_FILE).open("rb") as lock:
        return not _try_lock(lock.fileno(), path)
    return False


def _try_lock(lock: int, path: Path) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in {errno.EAGAIN, errno.EACCES}:
            raise EmbeddedStorageFailed(
                f"the storage directory {path} can't be locked: {error.strerror}. "
                "Use a local file system that supports file locks"
            ) from error
        return False
    return True


_ABANDONED_SNAPSHOT_AGE_SECONDS = 3600.0


def format_snapshot_file_name(at: datetime) -> str:
    """Return the name of a snapshot's file."""
    return f"storage-{at:%Y%m%dT%H%M%SZ}.snapshot"


class SnapshotSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """The folder of scheduled snapshots, the seconds between them, and the number that is kept.

    Only snapshots with `cluster` in their name count, so that a new cluster never deletes those of a lost cluster.
    """

    folder: Path
    interval: float
    keep: int
    cluster: str = ""

    def find_latest_snapshot_time(self, unix_now: float) -> float:
        """Return the Unix time of the latest snapshot, or 0 if there is none.

        A snapshot from the future, saved while the clock was ahead, counts as old.
        """
        made = (file.stat().st_mtime for file in self._list_snapshot_files())
        return max((at for at in made if not is_recorded_in_future(at, unix_now)), default=0.0)

    def make_snapshot_path(self, at: datetime) -> Path:
        """Return the path for a snapshot that is saved at this time."""
        file = self.folder / format_snapshot_file_name(at)
        return file.with_stem(f"{file.stem}-{self.cluster}")

    def remove_excess_snapshots(self, unix_now: float) -> None:
        """Remove the oldest snapshots if there are too many."""
        for file in self._list_snapshots_oldest_first(unix_now)[: -self.keep]:
            file.unlink(missing_ok=True)

    def remove_oldest_for_space(self, unix_now: float) -> None:
        """Remove the oldest snapshot, because a new snapshot does not fit on the disk. At least half of them stay."""
        files = self._list_snapshots_oldest_first(unix_now)
        if len(files) > (self.keep + 1) // 2:
            files[0].unlink(missing_ok=True)

    def prepare_snapshot_folder(self, unix_now: float) -> None:
        """Create the folder, and remove partial snapshots of killed nodes, which could fill the disk."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for file in self.folder.glob(".storage-*.snapshot.*.new"):
            if abs(unix_now - file.stat().st_mtime) > _ABANDONED_SNAPSHOT_AGE_SECONDS:
                file.unlink(missing_ok=True)

    def count_foreign_snapshots(self) -> int:
        """Return the number of snapshots that are never removed, because their name lacks this cluster's ID."""
        return len(set(self.folder.glob("storage-*.snapshot")).difference(self._list_snapshot_files()))

    def _list_snapshots_oldest_first(self, unix_now: float) -> list[Path]:
        return sorted(
            self._list_snapshot_files(),
            key=lambda file: (not is_recorded_in_future(file.stat().st_mtime, unix_now), file),
        )

    def _list_snapshot_files(self) -> list[Path]:
        return list(self.folder.glob(f"storage-*-{self.cluster}.snapshot"))
