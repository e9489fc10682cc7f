"""Which of its own backups the server keeps. The tests of the command `backup` cover the other retention settings."""

from __future__ import annotations

import random
from datetime import timedelta

import pytest

from acme_manager.server.services.backup.directory import UNKNOWN_CLUSTER, list_backups, name_new_backup
from acme_manager.server.services.backup.folders import apply_retention
from tests.unit.server.services.harness import NOW

CLUSTER = "0123456789abcdef"
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def write_backup(folder, made, cluster=CLUSTER, content="backup"):
    backup = name_new_backup(folder, made, cluster)
    backup.path.write_text(content)
    backup.mark_as_made_by_server()
    return backup


@pytest.mark.parametrize("cluster", [CLUSTER, UNKNOWN_CLUSTER])
def test_last_backups_of_the_latest_days_stay_in_the_past_and_in_the_future(tmp_path, cluster):
    noon = NOW.replace(hour=12)
    kept = [write_backup(tmp_path, noon + offset, cluster) for offset in (-90 * DAY, 0 * DAY, 8 * DAY, 9 * DAY)]
    for offset in (-91 * DAY, -90 * DAY - HOUR, -HOUR, 7 * DAY, 9 * DAY - HOUR):
        write_backup(tmp_path, noon + offset, cluster)
    for offset in (-DAY, 10 * DAY):
        write_backup(tmp_path, noon + offset, cluster, content="")
    apply_retention(kept[1], 2)
    assert list_backups(tmp_path) == kept
    assert len(list(tmp_path.glob(".*.by-server"))) == len(kept)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
def test_retention_is_bounded_and_keeps_a_week_with_any_clock(tmp_path, seed):
    rng = random.Random(seed)
    now = NOW
    foreign = write_backup(tmp_path, now, "f" * 16)
    days = set()
    for _ in range(80):
        now += rng.choice([HOUR, HOUR, DAY, DAY, 900 * DAY, -700 * DAY])
        days.add(now.date())
        backup = write_backup(tmp_path, now)
        apply_retention(backup, 7)
        kept = list_backups(tmp_path)
        assert {backup, foreign} <= set(kept)
        assert len(kept) <= 16
        assert len({file.made.date() for file in kept if file != foreign}) >= min(7, len(days))
