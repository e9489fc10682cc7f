"""The folders of embedded storage and of its scheduled snapshots: their layout, permissions and lock."""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from pathlib import Path

import msgspec
import trio

from acme_manager.config.embedded import SOCKET
from acme_manager.domain.clock_skew import is_ahead
from acme_manager.errors import EmbeddedStorageFailed, EmbeddedStorageUnusable
from acme_manager.net.errors import causes
from acme_manager.util.concurrency import ending_after
from acme_manager.util.files import Inside, replace_text, replacement, user_name, why_not_written

DATA = "data"
_LOCK = "lock"
_NOT_OURS = ("data.old", "lost+found")
_WITH_KEYS = ("seal.key", "previous-seal.key", "tls.key", "tls.pem", "ca.pem", "openbao.json")
_RESERVE = 48 << 20  # both of OpenBao's files grow by 16 MB at a time
_FULL = 1 << 20
_ENOUGH = 3 * _RESERVE
_FEW = 10**9
_LOCK_WAIT = 8.0  # longer than OpenBao takes to exit after its server was killed (parent_watchdog.py)
_SHORTAGES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})


def shortage(error: BaseException) -> str:
    """Return the lack of disk space, file descriptors or memory that caused an error, or an empty string."""
    numbers = (cause.errno for cause in causes(error) if isinstance(cause, OSError) and cause.errno in _SHORTAGES)
    return next((os.strerror(number) for number in numbers if number), "")


def said(error: BaseException) -> str:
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

    data = Inside(DATA)  # OpenBao's database
    socket = Inside(SOCKET)  # at which OpenBao answers this host's requests
    temporary = Inside("tmp")  # OpenBao passes all data of a snapshot through this folder
    log = Inside("log")  # OpenBao's
    open_copies = Inside(
        f"{DATA}/open-copies"
    )  # exists if copies of the data may have been made while its keys were beside it

    def room(self) -> tuple[int, bool]:
        """Return the free bytes on the disk, and whether space is low. A full disk stops OpenBao."""
        disk = shutil.disk_usage(self.path)
        return disk.free, disk.free < min(_FEW, disk.total / 10)

    def feel_disk(self) -> None:
        """Write and sync a byte. The call blocks for as long as the disk hangs."""
        with (self.path / "pulse").open("wb", buffering=0) as file:
            file.write(b".")
            os.fsync(file.fileno())

    @property
    def completed(self) -> DataMarker | None:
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

    def complete(self, facts: DataMarker) -> None:
        """Mark the data as complete: from here on, it is kept."""
        replace_text(self.data / "complete", msgspec.json.encode(facts).decode())

    def keep_reserve(self, *, full: bool = False) -> None:
        """Set space aside while there is enough, and give it to OpenBao once the disk is full, or its quota used up.

        Raft writes before OpenBao answers anything, so without space there would be no reads either.
        """
        reserve = self.path / "reserve"
        free = shutil.disk_usage(self.path).free
        if full or free < _FULL:
            reserve.unlink(missing_ok=True)
        elif free > _ENOUGH and not reserve.exists():
            with replacement(reserve) as file:
                os.posix_fallocate(file.fileno(), 0, _RESERVE)

    def remove_keys(self) -> None:
        """Remove the keys that earlier releases have left beside the data, and note that copies of it may have them."""
        key_files = [self.path / name for name in _WITH_KEYS if (self.path / name).exists()]
        if key_files and self.data.exists():
            with suppress(OSError):  # a full disk is no reason to keep the keys
                self.open_copies.touch(mode=0o600)
        for file in (*key_files, *self.path.glob(".*.new")):  # the latter are of a node that was killed
            file.unlink(missing_ok=True)

    @property
    def without(self) -> Sequence[str]:
        """The members that an administrator has chosen not to wait for before new storage is created."""
        file = self.path / "without"
        return file.read_text().split() if file.exists() else ()

    def create_without(self, members: Sequence[str]) -> None:
        """Record the members that are not waited for before new storage is created."""
        replace_text(self.path / "without", " ".join(members))

    def write_only_member(self, node_id: str, address: str) -> None:
        """Let the next start of OpenBao make this node the only member of its cluster; OpenBao removes the file."""
        member = {"id": node_id, "address": address, "non_voter": False}
        replace_text(self.data / "raft" / "peers.json", msgspec.json.encode([member]).decode())

    def set_aside(self, known: DataMarker) -> Path:
        """Move the data aside before this node joins again. Only an older copy of the same data is overwritten."""
        old = self.path / f"data.old-{known.cluster[:8]}-{known.forced}"
        shutil.rmtree(old, ignore_errors=True)
        return self.data.rename(old)

    def start_anew(self) -> None:
        """Remove the data. OpenBao must not be running."""
        (self.data / "complete").unlink(missing_ok=True)  # first: what is half removed must not be used
        shutil.rmtree(self.data, ignore_errors=True)
        self.data.mkdir(mode=0o700)


@asynccontextmanager
async def open_storage_folder(path: Path) -> AsyncIterator[StorageFolder]:
    """Claim the folder; create it if it does not exist. Raises EmbeddedStorageFailed."""
    _make(path)
    async with claimed(path) as lock:
        folder = StorageFolder(path, lock)
        folder.remove_keys()
        yield folder


def _make(path: Path) -> None:
    """Create the folder if it does not exist, and see that it can be used. Raises EmbeddedStorageFailed."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        present = {entry.name for entry in path.iterdir()} - {"lost+found"}
        is_storage_folder = _LOCK in present or (path / "data" / "complete").exists()
        if present and not is_storage_folder:  # `data/` could be anything, and would be removed
            raise EmbeddedStorageUnusable(f"{path} contains other files; specify a new or empty directory for storage")
        path.chmod(0o700)  # OpenBao lets everybody use its socket
        _take_back(path)
    except PermissionError as error:
        if path.exists():
            raise _of_others(path, path) from error
        raise EmbeddedStorageUnusable(f"{path} can't be created: {error.strerror}") from error
    except OSError as error:
        if shortage(error):
            raise EmbeddedStorageFailed(
                f"{path} can't be used at the moment: {error.strerror}. Free up disk space, memory or file "
                "descriptors, as the error indicates, then try again"
            ) from error
        raise EmbeddedStorageUnusable(f"{path} can't be used for storage: {why_not_written(error, path)}") from error


def _take_back(path: Path) -> None:
    """Remove temporary files that a command run as root has left. Raises EmbeddedStorageUnusable for other files."""
    for file in (*path.iterdir(), *(path / DATA).rglob("*")):
        if file.name.startswith(_NOT_OURS) or os.access(file, os.R_OK | os.W_OK):
            continue
        if file.parent != path or file.name in {DATA, _LOCK}:
            raise _of_others(file, path)
        try:
            file.rmdir() if file.is_dir() else file.unlink()
        except OSError:
            raise _of_others(file, path) from None


def _of_others(file: Path, path: Path) -> EmbeddedStorageUnusable:
    owner = user_name(file.lstat().st_uid)
    server_user = user_name(os.geteuid())
    return EmbeddedStorageUnusable(
        f"{file} belongs to {owner}, but the server runs as {server_user}. Run as root: chown -R {server_user} {path}"
    )


@asynccontextmanager
async def claimed(path: Path) -> AsyncIterator[int]:
    """Lock a folder while the block runs; yield the descriptor, with which other processes can inherit the lock.

    After a kill -9, the killed server's OpenBao holds the lock for a moment longer. Raises EmbeddedStorageFailed.
    """
    try:
        lock = os.open(path / _LOCK, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise EmbeddedStorageFailed(
            f"{path} can't be used: {error.strerror}. Check the directory's permissions and free disk space"
        ) from error
    try:
        in_use_error = EmbeddedStorageFailed(
            f"{path} is in use by another server process on this host, or by its OpenBao process; "
            "stop that process first"
        )
        with ending_after(_LOCK_WAIT, in_use_error):
            while not _locked(lock, path):  # noqa: ASYNC110 we can only poll
                await trio.sleep(0.05)
        yield lock
    finally:
        os.close(lock)


def in_use(path: Path) -> bool:
    """Return whether a server, or its OpenBao, has claimed the folder."""
    with suppress(OSError), (path / _LOCK).open("rb") as lock:
        return not _locked(lock.fileno(), path)
    return False


def _locked(lock: int, path: Path) -> bool:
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


_ABANDONED = 3600.0


def snapshot_name(at: datetime) -> str:
    """Return the name of a snapshot's file."""
    return f"storage-{at:%Y%m%dT%H%M%SZ}.snapshot"


class SnapshotPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The folder of scheduled snapshots, the seconds between them, and the number that is kept."""

    folder: Path
    interval: float
    keep: int

    def latest(self, now: float) -> float:
        """Return the Unix time of the latest snapshot, or 0 if there is none.

        A snapshot from the future, saved while the clock was ahead, counts as old.
        """
        made = (file.stat().st_mtime for file in self._files())
        return max((at for at in made if not is_ahead(at, now)), default=0.0)

    def file(self, at: datetime) -> Path:
        """Return the path for a snapshot that is saved at this time."""
        return self.folder / snapshot_name(at)

    def tidy(self, now: float) -> None:
        """Remove the oldest snapshots if there are too many."""
        for file in self._by_age(now)[: -self.keep]:
            file.unlink(missing_ok=True)

    def make_room(self, now: float) -> None:
        """Remove the oldest snapshot, because a new snapshot does not fit on the disk. At least half of them stay."""
        files = self._by_age(now)
        if len(files) > (self.keep + 1) // 2:
            files[0].unlink(missing_ok=True)

    def prepare(self, now: float) -> None:
        """Create the folder, and remove partial snapshots of killed nodes, which could fill the disk."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for file in self.folder.glob(".storage-*.snapshot.*.new"):
            if abs(now - file.stat().st_mtime) > _ABANDONED:
                file.unlink(missing_ok=True)

    def _by_age(self, now: float) -> list[Path]:
        return sorted(self._files(), key=lambda file: (not is_ahead(file.stat().st_mtime, now), file))

    def _files(self) -> list[Path]:
        return list(self.folder.glob("storage-*.snapshot"))
