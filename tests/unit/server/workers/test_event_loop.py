from __future__ import annotations

import time
from functools import partial

import pytest
import trio
import trio.testing
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.common.util.pauses import PauseDetector
from acme_manager.server.workers.event_loop import EventLoopMonitor, StallWatchdog
from tests.bench import machine
from tests.bench.event_loop import measure_event_loop_stalls

pytestmark = pytest.mark.exhaustive


async def test_blocked_event_loop_is_measured_and_logged(autojump_clock: trio.testing.MockClock) -> None:
    registry = CollectorRegistry()

    def slower_than(limit: str) -> float:
        within = registry.get_sample_value("acme_manager_event_loop_delay_seconds_bucket", {"le": limit})
        return (registry.get_sample_value("acme_manager_event_loop_delay_seconds_count") or 0) - (within or 0)

    with capture_logs() as logs:
        async with run_in_background(EventLoopMonitor(registry, PauseDetector()).run):
            await trio.sleep(10.05)
            assert (slower_than("0.005"), logs) == (0, [])
            autojump_clock.jump(2.0)  # as time passes while a task computes
            await trio.sleep(0.01)
            assert slower_than("1.0") == 1
    assert [(entry["event"], entry["seconds"]) for entry in logs if "seconds" in entry] == [
        (
            "the event loop was blocked, which delayed requests; if this repeats, check the CPU load of this host",
            pytest.approx(1.55, abs=0.01),
        )
    ]
    assert registry.get_sample_value("acme_manager_event_loop_stalls_total") == 1


async def test_pause_of_five_seconds_is_detected_right_after_a_sample(mock_clock):
    pauses = PauseDetector()
    async with run_in_background(EventLoopMonitor(CollectorRegistry(), pauses).run):
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(5.0)
        assert pauses.may_have_waited_through_pause(trio.current_time())


async def test_blocking_stack_is_logged_during_the_stall_without_variables(autojump_clock):
    def block_until_logged(secret):
        autojump_clock.jump(2.0)
        deadline = time.monotonic() + 60
        while not logs and time.monotonic() < deadline:
            time.sleep(0.01)

    with capture_logs() as logs:
        async with run_in_background(EventLoopMonitor(CollectorRegistry(), PauseDetector()).run):
            await trio.sleep(1.05)
            block_until_logged("hunter2")
    assert "block_until_logged:" in logs[0]["stack_trace"]
    assert "hunter2" not in str(logs)


def test_each_blocking_stack_is_logged_once():
    delays = iter([0.5, 1.0, 2.0, 0.0, 1.0, 0.0, 1.0])
    watchdog = StallWatchdog(delays.__next__)

    def block_elsewhere():
        watchdog.check()

    with capture_logs() as logs:
        for _ in range(6):
            watchdog.check()
        assert len(logs) == 1
        block_elsewhere()
    assert ["block_elsewhere" in entry["stack_trace"] for entry in logs] == [False, True]


_LIMIT = 0.05  # seconds of CPU on the reference machine of tests/bench/machine.py
_RUNS = 3  # a VM stall counts as CPU time, but only code that really blocks the loop is slow in every run


@pytest.mark.parametrize("certificates", [500, pytest.param(100_000, marks=pytest.mark.long)])
def test_nothing_holds_the_event_loop_for_long(certificates: int) -> None:
    """Garbage collection is left to `scripts/bench`: its time depends on the size of the heap, not on a step's code."""
    measure = partial(measure_event_loop_stalls, certificates, with_garbage_collection=False)
    shortest: dict[str, tuple[float, str]] = {}
    for _ in range(_RUNS):
        limit = _LIMIT * max(1.0, machine.slowness())
        for scenario, holds in trio.run(measure).items():
            measurement = holds.max_seconds, holds.task
            shortest[scenario] = min(shortest.get(scenario, measurement), measurement)
        slow = {scenario: measurement for scenario, measurement in shortest.items() if measurement[0] > limit}
        if not slow:
            return
    raise AssertionError(f"held for more than {limit:.3f} s: {slow}")
