from __future__ import annotations

from datetime import timedelta

import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.runtime.background_tasks import WorkerRun, WorkerRunTracker
from tests.fakes.single_node import Seat, SingleNode
from tests.unit.server.services.harness import NOW, MovableClock

HOUR = 3600.0


def node(name: str, cluster: SingleNode, clock: MovableClock) -> WorkerRunTracker:
    """Run a node that shares the cluster's map and follows its leadership."""
    seat = Seat(name, cluster)
    seat.is_leader = cluster.is_leader  # type: ignore[method-assign]
    return WorkerRunTracker(seat, clock, CollectorRegistry())


def good(worker_runs: WorkerRunTracker, worker: str = "renewal", **figures: int) -> None:
    with worker_runs.record_run(worker, HOUR, leader_only=worker == "renewal") as noted:
        noted.update(figures)


def bad(worker_runs: WorkerRunTracker, error: Exception, worker: str = "renewal") -> None:
    with pytest.raises(type(error)), worker_runs.record_run(worker, HOUR, leader_only=worker == "renewal"):
        raise error


def test_leader_runs_are_visible_cluster_wide_and_other_runs_only_locally() -> None:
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
        started_at=NOW,
        ended=NOW + timedelta(seconds=2),
        succeeded=NOW + timedelta(seconds=2),
        figures={"checked": 7},
    )
    assert other.latest_runs() == [expected]
    assert [(run.worker, run.leader_only) for run in leader.latest_runs()] == [
        ("renewal", True),
        ("token expiry", False),
    ]
    assert expected.next == NOW + timedelta(seconds=HOUR)


def test_consecutive_failures_are_counted_until_a_success() -> None:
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


async def test_unchanged_outcome_is_published_periodically_and_a_change_immediately(autojump_clock: MockClock) -> None:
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
        assert [(run.error, run.cause) for run in other.latest_runs()] == [("sealed", "storage")]
        good(leader)
        assert other.latest_runs()[0].error == ""
        assert writes() == before + 2
        await trio.sleep(100)
        assert writes() == before + 2


@pytest.mark.exhaustive
async def test_long_run_is_shown_as_running_and_never_as_late(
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
                assert (seen.under_way, seen.started_at, seen.is_overdue(clock.at)) == (True, NOW, False)
                assert seen.figures["checked"] in {done - 1, done}
        await trio.sleep(60)
        assert not other.latest_runs()[0].under_way


def test_former_leader_shows_successor_runs_and_records_none() -> None:
    cluster, clock = SingleNode(), MovableClock()
    first, second = node("a", cluster, clock), node("b", cluster, clock)
    good(first)
    clock.at += timedelta(minutes=1)
    good(second)
    cluster.leading = False
    clock.at += timedelta(minutes=1)
    good(first)
    assert [run.node for run in first.latest_runs()] == ["b"]


def test_run_is_late_after_twice_its_interval_plus_publish_delay() -> None:
    cluster, clock = SingleNode(), MovableClock()
    worker_runs = node("a", cluster, clock)
    with worker_runs.record_run("operations", 2.0, leader_only=True):
        pass
    good(worker_runs)
    quick, slow = worker_runs.latest_runs()
    assert [quick.is_overdue(NOW + timedelta(seconds=at)) for at in (60, 63)] == [False, True]
    assert [slow.is_overdue(NOW + timedelta(hours=at)) for at in (2, 3)] == [False, True]


async def test_week_old_or_unreadable_entries_are_removed() -> None:
    cluster, clock = SingleNode(), MovableClock()
    leader, other = node("a", cluster, clock), node("b", cluster, clock)
    good(leader)
    for number, value in enumerate((b"no JSON", b"[]", b"{}", b'{"began": "x", "ended": 1}')):
        cluster.put(f"pass/other {number}", value)
    assert [run.worker for run in other.latest_runs()] == ["renewal"]
    clock.at += timedelta(days=7, hours=1)
    await leader.remove_expired_runs()
    assert [run.worker for run in other.latest_runs()] == ["renewal"]
    clock.at += timedelta(seconds=1)
    await leader.remove_expired_runs()
    assert other.latest_runs() == []


@pytest.mark.parametrize("replaced_worker", ["limits", "sightings", "silences"])
def test_replaced_worker_is_shown_only_while_an_earlier_release_leads(replaced_worker: str) -> None:
    cluster, clock = SingleNode(), MovableClock()

    def list_workers_after_run(worker: str) -> set[str]:
        clock.at += timedelta(minutes=1)
        with node("a", cluster, clock).record_run(worker, HOUR, leader_only=True):
            pass
        return {run.worker for run in node("b", cluster, clock).latest_runs()}

    assert list_workers_after_run(replaced_worker) == {replaced_worker}
    assert list_workers_after_run("record storage") == {"record storage"}
    assert replaced_worker in list_workers_after_run(replaced_worker)
