"""Which files regular snapshots leave."""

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

from acme_manager.storage.embedded.folder import SnapshotSchedule
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.snapshots import run_scheduled_snapshots
from acme_manager.util.concurrency import run_in_background
from acme_manager.util.files import get_user_name
from tests.integration.site import eventually

KILLED = """
import os, sys
from pathlib import Path
from acme_manager.util.files import open_for_atomic_replace
with open_for_atomic_replace(Path(sys.argv[1])) as file:
    file.write(b"half")
    file.flush()
    os.kill(os.getpid(), 9)
"""
NOON = datetime(2026, 5, 1, 12, tzinfo=UTC)


def test_the_newest_snapshots_are_kept_and_other_files_are_left_alone(tmp_path: Path) -> None:
    plan = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=2)
    now = NOON.timestamp()
    assert plan.find_latest_snapshot_time(now) == 0
    (tmp_path / "notes").touch()
    files = [plan.make_snapshot_path(NOON + timedelta(hours=hour)) for hour in (2, 0, 1)]
    for file in files:
        file.touch()
        os.utime(file, (now, now))
    plan.remove_excess_snapshots(now)
    assert sorted(tmp_path.iterdir()) == [tmp_path / "notes", files[2], files[0]]
    assert plan.find_latest_snapshot_time(now) == now


def test_old_snapshots_make_room_on_a_full_disk_until_half_are_left(tmp_path: Path) -> None:
    plan = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=4)
    files = [plan.make_snapshot_path(NOON + timedelta(hours=hour)) for hour in range(4)]
    for file in files:
        file.touch()
    for left in (files[1:], files[2:], files[2:]):
        plan.remove_oldest_for_space(NOON.timestamp())
        assert sorted(tmp_path.iterdir()) == left


def test_what_a_killed_node_was_writing_is_removed_once_nobody_writes_it(tmp_path: Path) -> None:
    plan = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=2)
    subprocess.run([sys.executable, "-c", KILLED, str(plan.make_snapshot_path(NOON))], check=False)
    (left,) = tmp_path.iterdir()
    written = left.stat().st_mtime
    (tmp_path / ".notes.new").touch()  # of somebody else
    plan.prepare_snapshot_folder(written + 60)
    assert left.exists()
    plan.prepare_snapshot_folder(written + 7200)
    assert list(tmp_path.iterdir()) == [tmp_path / ".notes.new"]


def test_one_that_a_clock_which_was_ahead_has_dated_takes_the_place_of_no_other(tmp_path: Path) -> None:
    plan, now, hour = SnapshotSchedule(folder=tmp_path, interval=3600.0, keep=1), NOON.timestamp(), timedelta(hours=1)
    for at in (NOON - hour, NOON + timedelta(days=365)):
        plan.make_snapshot_path(at).touch()
        os.utime(plan.make_snapshot_path(at), (at.timestamp(), at.timestamp()))
    assert plan.find_latest_snapshot_time(now) == now - 3600
    plan.remove_excess_snapshots(now)
    assert list(tmp_path.iterdir()) == [plan.make_snapshot_path(NOON - hour)]


async def test_a_folder_that_hangs_is_told_while_the_node_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, forward_clock: MockClock
) -> None:
    """Nodes share it, so all of them would stop with the host that has it."""
    over = threading.Event()

    def hang(*_: object) -> None:
        trio.from_thread.run_sync(forward_clock.jump, 10)
        over.wait()

    monkeypatch.setattr(SnapshotSchedule, "find_latest_snapshot_time", hang)
    try:
        await until_told(tmp_path, "the directory does not respond")
    finally:
        over.set()


async def test_a_folder_that_only_the_service_can_not_write_to_has_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(SnapshotSchedule, "find_latest_snapshot_time", refuse)
    await until_told(
        tmp_path, f"as root: chown {get_user_name(os.geteuid())} {tmp_path}; systemctl edit acme-manager, "
    )


async def test_a_node_says_so_if_the_one_that_leads_saves_none_in_its_folder(tmp_path: Path) -> None:
    await until_told(tmp_path, f"no recent snapshot in {tmp_path}", interval=0.0)


async def until_told(folder: Path, words: str, interval: float = 3600.0) -> None:
    """Wait until a node that saves its snapshots there, once it leads, says this."""
    findings = dict[str, str]()

    async def told() -> bool:
        return words in findings.get("storage snapshots", "")

    async def follows(*_: object) -> dict[str, bool]:
        return {"is_self": False}

    plan = SnapshotSchedule(folder=folder, interval=interval, keep=2)
    node: Any = SimpleNamespace(snapshots=plan, problems=findings, folder=SimpleNamespace(path=folder))
    bao: Any = SimpleNamespace(admin_client=SimpleNamespace(send_request=follows))
    async with run_in_background(partial(run_scheduled_snapshots, node, bao, EmbeddedMetrics(CollectorRegistry()))):
        await eventually(told)
