"""Tests for how often a node announces changes of the shared map."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from acme_manager.server.ring.replica import MapChangeAnnouncer
from tests.fakes.clock import elapsed


class AnnouncementRecorder:
    """Records announcements with their times."""

    def __init__(self) -> None:
        self.at: list[tuple[float, bool]] = []

    def __call__(self, own: bool) -> None:
        self.at.append((round(elapsed(), 3), own))


async def test_change_is_announced_immediately_and_repeated_twice(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    recorder = AnnouncementRecorder()
    announcements = MapChangeAnnouncer(recorder)
    nursery.start_soon(announcements.run)
    await trio.sleep(1)
    announcements.schedule_announcement(is_local_change=True)
    announcements.schedule_announcement(is_local_change=False)
    await trio.sleep(10)
    assert recorder.at == [(1.0, True), (1.2, True), (1.4, True)]
    announcements.schedule_announcement(is_local_change=False)
    await trio.sleep(0.05)
    assert recorder.at[3:] == [(11.0, False)]


async def test_announcements_back_off_under_load_and_recover(autojump_clock: MockClock, nursery: trio.Nursery) -> None:
    recorder = AnnouncementRecorder()
    announcements = MapChangeAnnouncer(recorder)
    nursery.start_soon(announcements.run)
    for _ in range(500):
        announcements.schedule_announcement(is_local_change=True)
        await trio.sleep(0.01)
    assert [at for at, _ in recorder.at] == [0.0, 0.2, 0.6, 1.4, 2.4, 3.4, 4.4]
    await trio.sleep(10)
    recorder.at.clear()
    announcements.schedule_announcement(is_local_change=True)
    await trio.sleep(0.3)
    assert len(recorder.at) == 2
