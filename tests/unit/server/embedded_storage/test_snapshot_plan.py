"""Tests retention and error reporting of scheduled snapshots."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.common.util.files import get_user_name
from acme_manager.server.embedded_storage.folder import SnapshotSchedule
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.snapshots import run_scheduled_snapshots
from tests.integration.site import eventually

KILLED = """
import os, sys
from pathlib import Path
from acme_manager.common.util.files import open_for_atomic_replace
with open_for_atomic_replace(Path(sys.argv[1])) as file:
    file.write(b"half")
    file.flush()
    os.kill(os.getpid(), 9)
"""
NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)


def test_the_newest_snapshots_are_kept_and_other_files_are_left_alone(tmp_path: Path) -> None:
    schedule = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=2)
    now = NOON.timestamp()
    assert schedule.find_latest_snapshot_time(now) == 0
    (tmp_path / "notes").touch()
    files = [schedule.make_snapshot_path(NOON + timedelta(hours=hour)) for hour in (2, 0, 1)]
    for file in files:
        file.touch()
        os.utime(file, (now, now))
    schedule.remove_excess_snapshots(now)
    assert sorted(tmp_path.iterdir()) == [tmp_path / "notes", files[2], files[0]]
    assert schedule.find_latest_snapshot_time(now) == now


def test_old_snapshots_make_room_on_a_full_disk_until_half_are_left(tmp_path: Path) -> None:
    schedule = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=4)
    files = [schedule.make_snapshot_path(NOON + timedelta(hours=hour)) for hour in range(4)]
    for file in files:
        file.touch()
    for left in (files[1:], files[2:], files[2:]):
        schedule.remove_oldest_for_space(NOON.timestamp())
        assert sorted(tmp_path.iterdir()) == left


def test_snapshots_of_other_clusters_are_never_removed(tmp_path: Path) -> None:
    lost, new = (SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=1, cluster=name) for name in ("aa", "bb"))
    foreign_files = {lost.make_snapshot_path(NOON), tmp_path / "storage-20200101T000000Z.snapshot"}
    own_files = [new.make_snapshot_path(NOON + timedelta(hours=hour)) for hour in (1, 2, 3)]
    for file in (*foreign_files, *own_files):
        file.touch()
    new.remove_oldest_for_space(NOON.timestamp())
    new.remove_excess_snapshots(NOON.timestamp())
    assert set(tmp_path.iterdir()) == {*foreign_files, own_files[-1]}
    assert new.count_foreign_snapshots() == 2


def test_stale_partial_snapshot_is_removed(tmp_path: Path) -> None:
    schedule = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=2)
    subprocess.run([sys.executable, "-c", KILLED, str(schedule.make_snapshot_path(NOON))], check=False)
    (left,) = tmp_path.iterdir()
    written = left.stat().st_mtime
    (tmp_path / ".notes.new").touch()  # an unrelated file
    schedule.prepare_snapshot_folder(written + 60)
    assert left.exists()
    schedule.prepare_snapshot_folder(written + 7200)
    assert list(tmp_path.iterdir()) == [tmp_path / ".notes.new"]


def test_future_dated_snapshot_does_not_displace_others(tmp_path: Path) -> None:
    schedule = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=1)
    now = NOON.timestamp()
    hour = timedelta(hours=1)
    for at in (NOON - hour, NOON + timedelta(days=365)):
        schedule.make_snapshot_path(at).touch()
        os.utime(schedule.make_snapshot_path(at), (at.timestamp(), at.timestamp()))
    assert schedule.find_latest_snapshot_time(now) == now - 3600
    schedule.remove_excess_snapshots(now)
    assert list(tmp_path.iterdir()) == [schedule.make_snapshot_path(NOON - hour)]


async def test_hanging_snapshot_folder_is_reported_without_blocking(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forward_clock: MockClock
) -> None:
    """Nodes share the folder, so a hanging file server must not stop all of them."""
    finished = threading.Event()

    def hang(*_: object) -> None:
        trio.from_thread.run_sync(forward_clock.jump, 10)
        finished.wait()

    monkeypatch.setattr(SnapshotSchedule, "find_latest_snapshot_time", hang)
    try:
        await wait_for_problem(tmp_path, "the directory does not respond")
    finally:
        finished.set()


async def test_a_folder_that_only_the_service_can_not_write_to_has_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(SnapshotSchedule, "find_latest_snapshot_time", refuse)
    await wait_for_problem(
        tmp_path, f"as root: chown {get_user_name(os.geteuid())} {tmp_path}; systemctl edit acme-manager, "
    )


async def test_follower_reports_missing_recent_snapshot(tmp_path: Path) -> None:
    await wait_for_problem(tmp_path, f"no recent snapshot in {tmp_path}", interval=0.0)


async def wait_for_problem(folder: Path, words: str, interval: float = 3600.0) -> None:
    """Wait until a follower with this snapshot folder reports a problem that contains the text."""
    problems = dict[str, str]()

    async def is_reported() -> bool:
        return words in problems.get("storage snapshots", "")

    async def follows(*_: object) -> dict[str, bool]:
        return {"is_self": False}

    async def fetch_health():
        return SimpleNamespace(cluster_id="0123abcd-ef")

    schedule = SnapshotSchedule(folder=folder, interval=interval, keep=2)
    node: Any = SimpleNamespace(snapshots=schedule, problems=problems, folder=SimpleNamespace(path=folder))
    bao: Any = SimpleNamespace(admin_client=SimpleNamespace(send_request=follows, fetch_health=fetch_health))
    async with run_in_background(partial(run_scheduled_snapshots, node, bao, EmbeddedMetrics(CollectorRegistry()))):
        await eventually(is_reported)
