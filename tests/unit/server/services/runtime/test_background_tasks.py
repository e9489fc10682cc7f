"""Background tasks that the service packages register for a node."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing
from prometheus_client import CollectorRegistry

from acme_manager.common.errors import NoQuorum, StaleVersion, StorageDenied, StorageUnavailable
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.server.services.runtime.background_tasks import BackgroundTasks, WorkerGroup, WorkerRunTracker
from acme_manager.server.services.runtime.readiness import DependencyHealthTracker, HealthResults
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import FixedClock, worker_metrics


def none(loaded: trio.Event | None = None) -> BackgroundTasks:
    registry = CollectorRegistry()
    return BackgroundTasks(
        worker_metrics(registry),
        DependencyHealthTracker(registry),
        trio.Event() if loaded is None else loaded,
        lambda: True,
    )


async def test_tasks_that_need_storage_wait_until_it_is_usable(
    autojump_clock: trio.testing.MockClock,
) -> None:
    loaded, checks = trio.Event(), list[str]()
    tasks = none(loaded)

    async def check() -> HealthResults:
        checks.append("looked")
        return {"part": "it is broken"}

    tasks.add_dependency_monitor(10, "parts", check, after_state_loaded=True)
    async with run_in_background(*tasks.on_every_node.loops):
        await trio.sleep(60)
        assert (checks, tasks.dependencies.latest_results()) == ([], {})
        loaded.set()
        await trio.sleep(15)
        assert (len(checks), tasks.dependencies.latest_results()) == (2, {"part": "it is broken"})


async def test_the_leader_tidies_the_shared_map_each_hour(autojump_clock: trio.testing.MockClock) -> None:
    cluster, registry, tidied = SingleNode(), CollectorRegistry(), list[float]()
    tasks = BackgroundTasks(
        WorkerRunTracker(cluster, FixedClock(), registry),
        DependencyHealthTracker(registry),
        trio.Event(),
        cluster.is_leader,
    )

    async def tidy() -> None:
        tidied.append(trio.current_time())

    tasks.map_cleanups.append(tidy)
    began = trio.current_time()
    async with run_in_background(*tasks.on_every_node.loops):
        await trio.sleep(3601)
        cluster.leading = False
        await trio.sleep(3600)
        cluster.leading = True
        await trio.sleep(3600)
    assert [round(at - began) for at in tidied] == [0, 3600, 3 * 3600]


async def test_subscriptions_start_in_creation_order() -> None:
    tasks, events = none(), list[str]()

    def following(name: str) -> None:
        @contextmanager
        def follow() -> Iterator[None]:
            events.append(f"{name} begins")
            yield
            events.append(f"{name} ends")

        tasks.add_subscriptions(follow)

    following("state")
    following("catalogue")
    with tasks.subscribed():
        assert events == ["state begins", "catalogue begins"]
    assert events[2:] == ["catalogue ends", "state ends"]


async def test_periodic_loop_runs_immediately_and_then_every_period(autojump_clock: trio.testing.MockClock) -> None:
    times: list[float] = []

    async def work() -> None:
        times.append(trio.current_time())
        await trio.sleep(1)

    async with run_in_background(WorkerGroup(worker_metrics(CollectorRegistry())).make_periodic_loop(10, "w", work)):
        await trio.sleep(35)
    assert [round(time - times[0]) for time in times] == [0, 10, 20, 30]


async def test_failed_run_is_counted_and_the_loop_continues(autojump_clock: trio.testing.MockClock) -> None:
    registry, rounds = CollectorRegistry(), 0

    async def work() -> None:
        nonlocal rounds
        rounds += 1
        await trio.lowlevel.checkpoint()
        raise RuntimeError("boom")

    async with run_in_background(WorkerGroup(worker_metrics(registry)).make_periodic_loop(10, "w", work)):
        await trio.sleep(25)
        assert registry.get_sample_value("acme_manager_worker_last_success_timestamp_seconds", {"worker": "w"}) == 0
    assert rounds == 3
    assert registry.get_sample_value("acme_manager_worker_failures_total", {"worker": "w"}) == 3


async def test_only_a_started_worker_can_be_late(autojump_clock: trio.testing.MockClock) -> None:
    registry = CollectorRegistry()
    names = ("acme_manager_worker_last_success_timestamp_seconds", "acme_manager_worker_interval_seconds")
    async with run_in_background(
        WorkerGroup(worker_metrics(registry)).make_periodic_loop(10, "w", trio.lowlevel.checkpoint)
    ):
        await trio.sleep(1)
        last, interval = (registry.get_sample_value(name, {"worker": "w"}) for name in names)
        assert last is not None
        assert (last > 0, interval) == (True, 10)
    assert [registry.get_sample_value(name, {"worker": "w"}) for name in names] == [None, None]


async def test_slow_run_delays_the_next_without_a_burst(autojump_clock: trio.testing.MockClock) -> None:
    times: list[float] = []

    async def work() -> None:
        times.append(trio.current_time())
        await trio.sleep(25 if len(times) == 1 else 0)

    async with run_in_background(WorkerGroup(worker_metrics(CollectorRegistry())).make_periodic_loop(10, "w", work)):
        await trio.sleep(50)
    assert [round(time - times[0]) for time in times] == [0, 25, 35, 45]


async def test_wakeup_triggers_an_early_run_and_resets_the_period(
    autojump_clock: trio.testing.MockClock,
) -> None:
    times: list[float] = []
    wakeup = WakeupEvent()

    async def work() -> None:
        times.append(trio.current_time())
        if len(times) == 2:
            wakeup.notify()  # during a run: the next run starts immediately
        await trio.sleep(1)

    async with run_in_background(
        WorkerGroup(worker_metrics(CollectorRegistry())).make_periodic_loop(10, "w", work, wakeup)
    ):
        await trio.sleep(4)
        wakeup.notify()
        await trio.sleep(12)
    assert [round(time - times[0]) for time in times] == [0, 4, 5, 15]


@pytest.mark.parametrize("conflicts", [1, 2])
async def test_failover_error_counts_only_if_it_recurs(conflicts: int, autojump_clock: trio.testing.MockClock) -> None:
    tasks = none()
    errors = [StaleVersion("notifications", 1)] * conflicts

    async def work() -> None:
        if errors:
            raise errors.pop()

    async with run_in_background(tasks.on_every_node.make_periodic_loop(3600, "hourly", work)):
        await trio.sleep(60)
    assert [run.failures for run in tasks.runs.latest_runs()] == [conflicts - 1]


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (StorageUnavailable("sealed"), "storage"),
        (StorageDenied("no such capability"), "storage"),
        (NoQuorum("1 of 3"), "cluster"),
        (ValueError("a bug"), ""),
    ],
)
async def test_only_interrupted_workers_run_again_after_a_recovery(
    error: Exception, cause: str, autojump_clock: trio.testing.MockClock
) -> None:
    tasks = none()
    work = AsyncMock(side_effect=error, return_value=None)
    async with run_in_background(tasks.on_every_node.make_periodic_loop(3600, "hourly", work)):
        await trio.sleep(60)
        (run,) = tasks.runs.latest_runs()
        assert run.cause == cause
        work.reset_mock(side_effect=True)
        for _ in range(2):
            tasks.runs.retry_interrupted_workers()
            await trio.sleep(1)
    assert work.call_count == (1 if cause else 0)


async def test_worker_has_its_series_while_it_is_active(autojump_clock: trio.testing.MockClock) -> None:
    registry = CollectorRegistry()
    labels = {"worker": "record storage"}
    work = AsyncMock(side_effect=[ValueError("failed"), None])
    async with run_in_background(WorkerGroup(worker_metrics(registry)).make_periodic_loop(30, "record storage", work)):
        await trio.sleep(31)
        assert registry.get_sample_value("acme_manager_worker_failures_total", labels) == 1
        assert registry.get_sample_value("acme_manager_worker_last_success_timestamp_seconds", labels)
        assert registry.get_sample_value("acme_manager_worker_interval_seconds", labels) == 30
    assert registry.get_sample_value("acme_manager_worker_interval_seconds", labels) is None
