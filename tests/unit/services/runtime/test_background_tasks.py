"""What a node does by itself, as the packages of its services say it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio
import trio.testing
from prometheus_client import CollectorRegistry

from acme_manager.services.runtime.background_tasks import BackgroundTasks, WorkerGroup, WorkerRunTracker
from acme_manager.services.runtime.readiness import DependencyHealthTracker, HealthResults
from acme_manager.util.concurrency import WakeupEvent, run_in_background
from tests.fakes.single_node import SingleNode
from tests.unit.services.world import FixedClock, worker_metrics


def none(loaded: trio.Event | None = None) -> BackgroundTasks:
    registry = CollectorRegistry()
    return BackgroundTasks(
        worker_metrics(registry), DependencyHealthTracker(registry), trio.Event() if loaded is None else loaded
    )


async def test_what_needs_storage_waits_until_a_node_may_use_it(
    autojump_clock: trio.testing.MockClock,
) -> None:
    loaded, looks = trio.Event(), list[str]()
    duties = none(loaded)

    async def look() -> HealthResults:
        looks.append("looked")
        return {"part": "it is broken"}

    duties.add_dependency_monitor(10, "parts", look, after_state_loaded=True)
    async with run_in_background(*duties.on_every_node.loops):
        await trio.sleep(60)
        assert (looks, duties.dependencies.latest_results()) == ([], {})
        loaded.set()
        await trio.sleep(15)
        assert (len(looks), duties.dependencies.latest_results()) == (2, {"part": "it is broken"})


async def test_the_leader_tidies_the_shared_map_each_hour(autojump_clock: trio.testing.MockClock) -> None:
    cluster, registry, tidied = SingleNode(), CollectorRegistry(), list[float]()
    duties = BackgroundTasks(
        WorkerRunTracker(cluster, FixedClock(), registry), DependencyHealthTracker(registry), trio.Event()
    )

    async def tidy() -> None:
        tidied.append(trio.current_time())

    duties.map_cleanups.append(tidy)
    began = trio.current_time()
    async with run_in_background(*duties.on_every_node.loops):
        await trio.sleep(3601)
        cluster.leading = False
        await trio.sleep(3600)
        cluster.leading = True
        await trio.sleep(3600)
    assert [round(at - began) for at in tidied] == [0, 3600, 3 * 3600]


async def test_parts_follow_the_shared_map_in_the_order_in_which_they_were_made() -> None:
    duties, told = none(), list[str]()

    def following(name: str) -> None:
        @contextmanager
        def follow() -> Iterator[None]:
            told.append(f"{name} begins")
            yield
            told.append(f"{name} ends")

        duties.add_subscriptions(follow)

    following("state")
    following("catalogue")
    with duties.subscribed():
        assert told == ["state begins", "catalogue begins"]
    assert told[2:] == ["catalogue ends", "state ends"]


async def test_a_round_comes_at_once_and_then_every_period(autojump_clock: trio.testing.MockClock) -> None:
    times: list[float] = []

    async def work() -> None:
        times.append(trio.current_time())
        await trio.sleep(1)

    async with run_in_background(WorkerGroup(worker_metrics(CollectorRegistry())).make_periodic_loop(10, "w", work)):
        await trio.sleep(35)
    assert [round(time - times[0]) for time in times] == [0, 10, 20, 30]


async def test_a_round_that_fails_is_counted_and_the_next_one_comes(autojump_clock: trio.testing.MockClock) -> None:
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


async def test_only_a_worker_that_runs_can_be_missed(autojump_clock: trio.testing.MockClock) -> None:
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


async def test_a_slow_round_delays_the_next_without_a_rush_afterwards(autojump_clock: trio.testing.MockClock) -> None:
    times: list[float] = []

    async def work() -> None:
        times.append(trio.current_time())
        await trio.sleep(25 if len(times) == 1 else 0)

    async with run_in_background(WorkerGroup(worker_metrics(CollectorRegistry())).make_periodic_loop(10, "w", work)):
        await trio.sleep(50)
    assert [round(time - times[0]) for time in times] == [0, 25, 35, 45]


async def test_a_round_comes_sooner_when_the_bell_rings_and_the_next_counts_from_it(
    autojump_clock: trio.testing.MockClock,
) -> None:
    times: list[float] = []
    bell = WakeupEvent()

    async def work() -> None:
        times.append(trio.current_time())
        if len(times) == 2:
            bell.notify()  # during a round: the next comes at once
        await trio.sleep(1)

    async with run_in_background(
        WorkerGroup(worker_metrics(CollectorRegistry())).make_periodic_loop(10, "w", work, bell)
    ):
        await trio.sleep(4)
        bell.notify()
        await trio.sleep(12)
    assert [round(time - times[0]) for time in times] == [0, 4, 5, 15]
