"""The folder of embedded storage, and that of its regular snapshots: what is where, and who may use it."""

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
_NOT_OURS = ("data.old", "lost+found")  # how their names begin
_WITH_KEYS = ("seal.key", "previous-seal.key", "tls.key", "tls.pem", "ca.pem", "openbao.json")  # of earlier releases
_RESERVE = 48 << 20  # bytes; both of OpenBao's files grow by 16 MB at a time
_FULL = 1 << 20
_ENOUGH = 3 * _RESERVE
_FEW = 10**9
_LOCK_WAIT = 8.0  # seconds; longer than OpenBao takes to end after its server was killed (parent_watchdog.py)
_SHORTAGES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})


def shortage(error: BaseException) -> str:
    """Return what this machine is short of, if that has led to an error: space, open files or memory. It may pass."""
    numbers = (cause.errno for cause in causes(error) if isinstance(cause, OSError) and cause.errno in _SHORTAGES)
    return next((os.strerror(number) for number in numbers if number), "")


def said(error: BaseException) -> str:
    """Return an error in words, with the file that it is about."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return str(error)


class DataMarker(msgspec.Struct, frozen=True, kw_only=True):
    """What the marker in `data/` says: which node the data belongs to, and the version of OpenBao that wrote it.

    `forced` counts how often this data has outlived a majority that was lost for good. `alone` makes this node the only
    member at its next start.
    """

    node_id: str
    version: str = ""
    cluster: str = ""
    forced: int = 0
    alone: bool = False


class StorageFolder(msgspec.Struct, frozen=True):
    """A folder that this process has claimed. OpenBao inherits `lock`: the folder is free once nothing writes to it.

    `data/` without its marker is worthless: it was being created, or copied from other nodes, and nobody relies on it.
    """

    path: Path
    lock: int = -1  # none: for commands beside the server that has claimed it

    data = Inside(DATA)  # OpenBao's database
    socket = Inside(SOCKET)  # at which OpenBao answers this host's requests
    temporary = Inside("tmp")  # through which OpenBao passes all data of a snapshot
    log = Inside("log")  # OpenBao's
    open_copies = Inside(f"{DATA}/open-copies")  # there if copies may exist that have the keys of this data beside it

    def room(self) -> tuple[int, bool]:
        """Return the free bytes on its disk, and whether they are few: a full one stops OpenBao."""
        disk = shutil.disk_usage(self.path)
        return disk.free, disk.free < min(_FEW, disk.total / 10)

    def feel_disk(self) -> None:
        """Write to its disk, which takes as long as it hangs."""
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
        """Whether it has never had complete data."""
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
        found = [self.path / name for name in _WITH_KEYS if (self.path / name).exists()]
        if found and self.data.exists():
            with suppress(OSError):  # the disk is full, and no reason to keep them
                self.open_copies.touch(mode=0o600)
        for file in (*found, *self.path.glob(".*.new")):  # the latter are of a node that was killed
            file.unlink(missing_ok=True)

    @property
    def without(self) -> Sequence[str]:
        """The members without which an administrator wants new storage to be created."""
        file = self.path / "without"
        return file.read_text().split() if file.exists() else ()

    def create_without(self, members: Sequence[str]) -> None:
        """Set those members."""
        replace_text(self.path / "without", " ".join(members))

    def write_only_member(self, node_id: str, address: str) -> None:
        """Let the next start of OpenBao make this node the only member of its cluster; OpenBao removes the file."""
        member = {"id": node_id, "address": address, "non_voter": False}
        replace_text(self.data / "raft" / "peers.json", msgspec.json.encode([member]).decode())

    def set_aside(self, known: DataMarker) -> Path:
        """Keep the data for people, as this node has to join anew. It replaces only an older state of the same data."""
        old = self.path / f"data.old-{known.cluster[:8]}-{known.forced}"
        shutil.rmtree(old, ignore_errors=True)
        return self.data.rename(old)

    def start_anew(self) -> None:
        """Remove the data, which must not be running."""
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
        present = {one.name for one in path.iterdir()} - {"lost+found"}
        ours = _LOCK in present or (path / "data" / "complete").exists()
        if present and not ours:  # `data/` could be anything, and would be removed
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
    """Remove what a command of root has left for the moment. Raises EmbeddedStorageUnusable for what has to be kept."""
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
    us = user_name(os.geteuid())
    return EmbeddedStorageUnusable(
        f"{file} belongs to {owner}, but the server runs as {us}. Run as root: chown -R {us} {path}"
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
        used = EmbeddedStorageFailed(
            f"{path} is in use by another server process on this host, or by its OpenBao process; "
            "stop that process first"
        )
        with ending_after(_LOCK_WAIT, used):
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


_ABANDONED = 3600.0  # seconds since something was written


def snapshot_name(at: datetime) -> str:
    """Return the name of a snapshot's file."""
    return f"storage-{at:%Y%m%dT%H%M%SZ}.snapshot"


class SnapshotPlan(msgspec.Struct, frozen=True, kw_only=True):
    """Where regular snapshots go, how many seconds lie between them, and how many are kept."""

    folder: Path
    interval: float
    keep: int

    def latest(self, now: float) -> float:
        """Return when the latest one was made, in seconds since 1970; 0 if there is none.

        One from the future, made by a clock that was ahead, is old.
        """
        made = (file.stat().st_mtime for file in self._files())
        return max((at for at in made if not is_ahead(at, now)), default=0.0)

    def file(self, at: datetime) -> Path:
        """Return the path of a new one."""
        return self.folder / snapshot_name(at)

    def tidy(self, now: float) -> None:
        """Remove the oldest if there are too many."""
        for file in self._by_age(now)[: -self.keep]:
            file.unlink(missing_ok=True)

    def make_room(self, now: float) -> None:
        """Remove the oldest for a new one that does not fit on the disk. At least half of them stay."""
        files = self._by_age(now)
        for file in files[: len(files) > (self.keep + 1) // 2]:
            file.unlink(missing_ok=True)

    def prepare(self, now: float) -> None:
        """Make the folder, and remove what nodes have left that were killed while they wrote: that may fill disks."""
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for file in self.folder.glob(".storage-*.snapshot.*.new"):
            if abs(now - file.stat().st_mtime) > _ABANDONED:
                file.unlink(missing_ok=True)

    def _by_age(self, now: float) -> list[Path]:
        return sorted(self._files(), key=lambda file: (not is_ahead(file.stat().st_mtime, now), file))

    def _files(self) -> list[Path]:
        return list(self.folder.glob("storage-*.snapshot"))
