from __future__ import annotations

import gc
from functools import partial

import pytest
import trio
import trio.testing
from prometheus_client import CollectorRegistry, Histogram
from structlog.testing import capture_logs

from acme_manager.util.concurrency import run_in_background
from acme_manager.workers.process import freeze_gc_periodically, measure_event_loop_delay
from tests.bench import machine
from tests.bench.event_loop import longest_steps


async def test_a_task_that_does_not_let_others_run_shows(autojump_clock: trio.testing.MockClock) -> None:
    registry = CollectorRegistry()
    delays = Histogram("delay", "Of the event loop", buckets=(0.005, 1.0), registry=registry)

    def slower_than(limit: str) -> float:
        within = registry.get_sample_value("delay_bucket", {"le": limit})
        return (registry.get_sample_value("delay_count") or 0) - (within or 0)

    with capture_logs() as logs:
        async with run_in_background(partial(measure_event_loop_delay, delays)):
            await trio.sleep(10.05)
            assert (slower_than("0.005"), logs) == (0, [])
            autojump_clock.jump(2.0)  # as time passes while a task computes
            await trio.sleep(0.01)
            assert slower_than("1.0") == 1
    assert [(entry["event"], entry["seconds"]) for entry in logs] == [
        (
            "the event loop was blocked, which delayed requests; if this repeats, check the CPU load of this host",
            pytest.approx(1.95, abs=0.01),
        )
    ]


async def test_what_a_node_knows_is_not_searched_for_garbage(autojump_clock: trio.testing.MockClock) -> None:
    loaded = trio.Event()
    records = [[number] for number in range(1000)]

    def searched() -> int:
        known = set(map(id, records))
        return sum(id(one) in known for one in gc.get_objects())

    try:
        async with run_in_background(lambda: freeze_gc_periodically(loaded)):
            await trio.sleep(3600)
            assert searched() == 1000
            loaded.set()
            await trio.sleep(3600)
            assert searched() == 0
            records += [[number] for number in range(10)]
            assert searched() == 10
            await trio.sleep(86400)
            assert searched() == 0
    finally:
        gc.unfreeze()


_LIMIT = 0.05  # seconds of CPU on the machine of docs/internals/performance.md
_RUNS = 3  # a virtual machine may be slow for a moment, which counts as CPU time; what holds the loop does so each time


@pytest.mark.parametrize("certificates", [1000, pytest.param(100_000, marks=pytest.mark.long)])
def test_nothing_holds_the_event_loop_for_long(certificates: int) -> None:
    shortest: dict[str, tuple[float, str]] = {}
    for _ in range(_RUNS):
        limit = _LIMIT * max(1.0, machine.slowness())
        for what, holds in trio.run(longest_steps, certificates).items():
            seen = holds.longest, holds.task
            shortest[what] = min(shortest.get(what, seen), seen)
        slow = {what: seen for what, seen in shortest.items() if seen[0] > limit}
        if not slow:
            return
    raise AssertionError(f"held for more than {limit:.3f} s: {slow}")
