"""The backups in a directory: their file names, their clusters, and which of them retention deletes.

A server can't decrypt its backups, so the file name carries the cluster's ID, which is the ID in the storage identity.
A restore creates a new ID. A restored cluster therefore never deletes the backups of its predecessor: the predecessor
may still be running, or the administrator may have restored the wrong backup.

The server and the command `backup` may write to the same directory, and each applies its retention only to its own
backups. The server puts an empty marker file beside each of its backups. The marker is not part of the backup's name,
because earlier releases must still find the backup after a rollback.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec

from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.domain.times import format_utc_time

UNKNOWN_CLUSTER = "unknown"  # backups of earlier releases, and of storage without an identity

_CLUSTER_ID = re.compile(r"[0-9a-f]{16}")
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_FILE_NAME = re.compile(rf"acme-manager-(?P<time>\d{{8}}T\d{{6}}Z)(-(?P<cluster>{_CLUSTER_ID.pattern}))?\.age")
_PARTIAL_FILE_NAME = re.compile(r"\.acme-manager-\d{8}T\d{6}Z.*\.new")
_MARKER_SUFFIX = ".by-server"
_ABANDONED_FILE_AGE = timedelta(days=1)


class BackupFile(msgspec.Struct, frozen=True, order=True):
    """A backup in a directory, as its file name describes it. Backups sort from oldest to newest."""

    made: datetime
    cluster: str
    path: Path

    @property
    def _marker(self) -> Path:
        return self.path.with_name(f".{self.path.name}{_MARKER_SUFFIX}")

    def mark_as_made_by_server(self) -> None:
        """Subject a completely written backup to the server's retention. Raises OSError."""
        with suppress(FileExistsError):
            self._marker.touch(mode=0o600, exist_ok=False)  # exclusive creation follows no symbolic link

    def is_made_by_server(self) -> bool:
        """Return False for a manual backup, a job's backup, or a backup of an earlier release. Raises OSError."""
        return self._marker.exists()

    def has_content(self) -> bool:
        """Return False if the file is empty, for example after a failed copy, or is gone. Raises OSError."""
        try:
            return self.path.stat().st_size > 0
        except FileNotFoundError:  # another node's retention has just deleted the file
            return False

    def is_dated_after(self, now: datetime) -> bool:
        """Return True if the backup's time is in the future by more than clocks may differ, so its age is unknown."""
        return is_recorded_in_future(self.made.timestamp(), now.timestamp())


class RetentionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Keeps the newest `keep` backups, and all backups that are younger than `keep_for`.

    With `one_per_day`, only the last backup of each day counts and stays, so many backups on one day displace no
    earlier day. Backups that are dated in the future then have an allowance of their own, and otherwise all stay.
    The backups of `previous_clusters` count as those of the current cluster.
    """

    keep: int
    one_per_day: bool = False
    keep_for: timedelta = timedelta(0)
    previous_clusters: Collection[str] = ()

    def covers(self, backup: BackupFile, new_backup: BackupFile) -> bool:
        """Return True if the cluster that makes `new_backup` may delete `backup`."""
        if backup.cluster in self.previous_clusters:
            return True
        return backup.cluster == new_backup.cluster and backup.cluster != UNKNOWN_CLUSTER

    def select_expired(
        self, backups: Iterable[BackupFile], new_backup: BackupFile, *, is_written: bool
    ) -> Sequence[BackupFile]:
        """Return the backups to delete, oldest first.

        The new backup stays even if the clock was wrong, and counts towards `keep` only once it is written. Backups
        that are dated in the future displace no other backup: the clock that is wrong may be this host's. Empty files
        don't count. Raises OSError.
        """
        covered = {backup for backup in backups if backup != new_backup and self.covers(backup, new_backup)}
        future = {backup for backup in covered if backup.is_dated_after(new_backup.made)}
        past = covered - future
        if is_written:
            past.add(new_backup)
        surplus = self._select_surplus(past, new_backup)
        if self.one_per_day:
            surplus += self._select_surplus(future, new_backup)
        if self.keep_for:
            surplus = [backup for backup in surplus if new_backup.made - backup.made > self.keep_for]
        return sorted(backup for backup in surplus if backup != new_backup)

    def _select_surplus(self, backups: Iterable[BackupFile], new_backup: BackupFile) -> list[BackupFile]:
        """Return the backups that don't count towards `keep`. Without `one_per_day`, recent empty files stay."""
        kept: list[BackupFile] = []
        surplus = []
        for backup in sorted(backups, reverse=True):
            repeats_day = self.one_per_day and bool(kept) and kept[-1].made.date() == backup.made.date()
            has_content = backup == new_backup or backup.has_content()  # a dry run writes no file
            if has_content and len(kept) < self.keep and not repeats_day:
                kept.append(backup)
            elif self.one_per_day or len(kept) >= self.keep:
                surplus.append(backup)
        return surplus


def is_cluster_id(text: str) -> bool:
    """Return True if the text has the form of a cluster's ID."""
    return _CLUSTER_ID.fullmatch(text) is not None


def name_new_backup(directory: Path, made: datetime, storage_id: str) -> BackupFile:
    """Return the file for a new backup in a directory. `storage_id` is the ID in the storage identity."""
    made = made.replace(microsecond=0)
    stem = f"acme-manager-{made:{_TIME_FORMAT}}"
    if not is_cluster_id(storage_id):
        return BackupFile(made, UNKNOWN_CLUSTER, directory / f"{stem}.age")
    return BackupFile(made, storage_id, directory / f"{stem}-{storage_id}.age")


def parse_backup_name(path: Path) -> BackupFile | None:
    """Return the backup that a file's name describes, or None if `backup` has not chosen that name."""
    name = _FILE_NAME.fullmatch(path.name)
    if name is None:
        return None
    try:
        made = datetime.strptime(name["time"], _TIME_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        return None
    return BackupFile(made, name["cluster"] or UNKNOWN_CLUSTER, path)


def list_backups(directory: Path) -> Sequence[BackupFile]:
    """Return the backups in a directory, oldest first. Raises OSError."""
    backups = map(parse_backup_name, directory.iterdir())
    return sorted(backup for backup in backups if backup is not None and backup.path.is_file())


def select_newest_backup(backups: Iterable[BackupFile], now: datetime) -> BackupFile | None:
    """Return the newest backup that is neither empty nor dated in the future. Raises OSError."""
    return max((backup for backup in backups if not backup.is_dated_after(now) and backup.has_content()), default=None)


def delete_unused_markers(directory: Path) -> None:
    """Delete the markers of the server's backups that no longer exist. Raises OSError."""
    for marker in directory.glob(f".acme-manager-*{_MARKER_SUFFIX}"):
        backup_name = marker.name.removeprefix(".").removesuffix(_MARKER_SUFFIX)
        if not (directory / backup_name).exists():
            marker.unlink(missing_ok=True)


def list_abandoned_files(directory: Path, now: datetime) -> Sequence[Path]:
    """Return the partial files that killed backup commands have left. Raises OSError."""
    cutoff = (now - _ABANDONED_FILE_AGE).timestamp()
    abandoned_files = []
    for path in sorted(directory.iterdir()):
        with suppress(FileNotFoundError):  # another node has just finished its backup
            if _PARTIAL_FILE_NAME.fullmatch(path.name) and path.is_file() and path.stat().st_mtime < cutoff:
                abandoned_files.append(path)
    return abandoned_files


def group_by_cluster(backups: Iterable[BackupFile]) -> Mapping[str, Sequence[BackupFile]]:
    """Return the backups of each cluster, oldest first. The cluster with the oldest backup comes first."""
    groups: dict[str, list[BackupFile]] = {}
    for backup in sorted(backups):
        groups.setdefault(backup.cluster, []).append(backup)
    return groups


def describe_cluster_backups(backups: Sequence[BackupFile]) -> str:
    """Return the number, the cluster and the period of one cluster's sorted backups."""
    oldest = backups[0]
    newest = backups[-1]
    origin = f"cluster {newest.cluster}"
    if newest.cluster == UNKNOWN_CLUSTER:
        origin = "an unknown cluster (no cluster ID in the file name)"
    if len(backups) == 1:
        return f"1 backup of {origin}, from {format_utc_time(newest.made)}"
    return f"{len(backups)} backups of {origin}, from {oldest.made:%Y-%m-%d %H:%M} to {format_utc_time(newest.made)}"
