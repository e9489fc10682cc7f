from __future__ import annotations

from datetime import timedelta

import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.errors import StorageUnavailable
from acme_manager.services.runtime.background_tasks import WorkerRun, WorkerRunTracker
from acme_manager.util.concurrency import run_in_background
from tests.fakes.single_node import Seat, SingleNode
from tests.unit.services.world import NOW, MovableClock

HOUR = 3600.0


def node(name: str, cluster: SingleNode, clock: MovableClock) -> WorkerRunTracker:
    """A node that shares the map of a cluster, and leads while that does."""
    seat = Seat(name, cluster)
    seat.is_leader = cluster.is_leader  # type: ignore[method-assign]
    return WorkerRunTracker(seat, clock, CollectorRegistry())


def good(worker_runs: WorkerRunTracker, worker: str = "renewal", **figures: int) -> None:
    with worker_runs.record_run(worker, HOUR, leader_only=worker == "renewal") as noted:
        noted.update(figures)


def bad(worker_runs: WorkerRunTracker, error: Exception, worker: str = "renewal") -> None:
    with pytest.raises(type(error)), worker_runs.record_run(worker, HOUR, leader_only=worker == "renewal"):
        raise error


def test_a_round_of_the_leader_is_known_on_every_node_and_others_only_where_they_are_made() -> None:
    cluster, clock = SingleNode(), MovableClock()
    leader, other = node("a", cluster, clock), node("b", cluster, clock)
    with leader.record_run("renewal", HOUR, leader_only=True) as figures:
        clock.at += timedelta(seconds=2)
        figures["checked"] = 7
    good(leader, "token expiry")
    expected = WorkerRun(
        worker="renewal",
        node="a",
        leader_only=True,
        interval=HOUR,
        began=NOW,
        ended=NOW + timedelta(seconds=2),
        succeeded=NOW + timedelta(seconds=2),
        figures={"checked": 7},
    )
    assert other.latest_runs() == [expected]
    assert [(one.worker, one.leader_only) for one in leader.latest_runs()] == [
        ("renewal", True),
        ("token expiry", False),
    ]
    assert expected.next == NOW + timedelta(seconds=HOUR)


def test_failures_in_a_row_are_counted_with_their_reason_and_a_success_ends_them() -> None:
    cluster, clock = SingleNode(), MovableClock()
    worker_runs = node("a", cluster, clock)
    good(worker_runs)
    clock.at += timedelta(hours=1)
    bad(worker_runs, StorageUnavailable("Vault is sealed"))
    bad(worker_runs, RuntimeError("text that nobody has checked"))
    (last,) = worker_runs.latest_runs()
    assert (last.failures, last.error, last.succeeded) == (2, "RuntimeError", NOW)
    bad(worker_runs, StorageUnavailable("x" * 1000))
    assert len(worker_runs.latest_runs()[0].error) == 500
    good(worker_runs)
    assert (worker_runs.latest_runs()[0].failures, worker_runs.latest_runs()[0].error) == (0, "")


async def test_rounds_that_end_alike_are_told_now_and_then_and_a_change_at_once(autojump_clock: MockClock) -> None:
    cluster, clock = SingleNode(), MovableClock()
    leader, other = node("a", cluster, clock), node("b", cluster, clock)

    def writes() -> int:
        return int(cluster.get_statistics()["writes"])

    async with run_in_background(leader.publish_periodically):
        for _ in range(100):
            good(leader)
            clock.at += timedelta(seconds=1)
            await trio.sleep(1)
        assert 3 <= writes() <= 5
        before = writes()
        bad(leader, StorageUnavailable("sealed"))
        assert other.latest_runs()[0].error == "sealed"
        good(leader)
        assert other.latest_runs()[0].error == ""
        assert writes() == before + 2
        await trio.sleep(100)
        assert writes() == before + 2


async def test_a_run_that_takes_long_is_said_to_be_under_way_on_every_node_and_never_late(
    autojump_clock: MockClock,
) -> None:
    cluster, clock, done = SingleNode(), MovableClock(), 0
    leader, other = node("a", cluster, clock), node("b", cluster, clock)
    good(leader)
    async with run_in_background(leader.publish_periodically):
        with leader.record_run("renewal", HOUR, leader_only=True, get_progress=lambda: {"checked": done}):
            assert not leader.latest_runs()[0].under_way  # most are over in a moment
            for done in range(1, 200):
                clock.at += timedelta(minutes=1)
                await trio.sleep(60)
                (seen,) = other.latest_runs()
                assert (seen.under_way, seen.began, seen.is_overdue(clock.at)) == (True, NOW, False)
                assert seen.figures["checked"] in {done - 1, done}
        await trio.sleep(60)
        assert not other.latest_runs()[0].under_way


def test_a_node_that_leads_no_more_shows_its_successors_rounds_and_notes_none() -> None:
    cluster, clock = SingleNode(), MovableClock()
    first, second = node("a", cluster, clock), node("b", cluster, clock)
    good(first)
    clock.at += timedelta(minutes=1)
    good(second)
    cluster.leading = False
    clock.at += timedelta(minutes=1)
    good(first)
    assert [one.node for one in first.latest_runs()] == ["b"]


def test_a_round_is_late_after_twice_its_interval_and_not_before_one_could_have_heard_of_it() -> None:
    cluster, clock = SingleNode(), MovableClock()
    worker_runs = node("a", cluster, clock)
    with worker_runs.record_run("operations", 2.0, leader_only=True):
        pass
    good(worker_runs)
    quick, slow = worker_runs.latest_runs()
    assert [quick.is_overdue(NOW + timedelta(seconds=at)) for at in (60, 63)] == [False, True]
    assert [slow.is_overdue(NOW + timedelta(hours=at)) for at in (2, 3)] == [False, True]


async def test_what_is_not_heard_of_for_a_week_or_can_not_be_read_is_forgotten() -> None:
    cluster, clock = SingleNode(), MovableClock()
    leader, other = node("a", cluster, clock), node("b", cluster, clock)
    good(leader)
    for number, value in enumerate((b"no JSON", b"[]", b"{}", b'{"began": "x", "ended": 1}')):
        cluster.put(f"pass/other {number}", value)
    assert [one.worker for one in other.latest_runs()] == ["renewal"]
    clock.at += timedelta(days=7, hours=1)
    await leader.remove_expired_runs()
    assert [one.worker for one in other.latest_runs()] == ["renewal"]
    clock.at += timedelta(seconds=1)
    await leader.remove_expired_runs()
    assert other.latest_runs() == []
