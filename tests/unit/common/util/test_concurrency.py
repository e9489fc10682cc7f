from __future__ import annotations

import threading
from pathlib import Path

import pytest
import trio
import trio.testing

from acme_manager.common.util.concurrency import (
    FastAcquire,
    flatten_exception_group,
    map_concurrently,
    run_folder_io_in_thread,
    run_in_background,
    unwrap_single_exception,
)
from tests.support.program import WAIT_TIMEOUT_SECONDS


async def test_a_single_failure_leaves_a_nursery_as_itself_and_keeps_its_cause() -> None:
    async def fail() -> None:
        raise KeyError("inside") from ValueError("cause")

    async def fail_in_a_nursery() -> None:
        with unwrap_single_exception():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fail)
                nursery.start_soon(trio.sleep_forever)

    with pytest.raises(KeyError) as caught:
        await fail_in_a_nursery()
    assert isinstance(caught.value.__cause__, ValueError)


async def test_several_failures_stay_a_group() -> None:
    async def fail() -> None:
        raise KeyError

    with pytest.RaisesGroup(KeyError, KeyError), unwrap_single_exception():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            nursery.start_soon(fail)


def test_the_leaves_of_a_group_of_any_depth_are_found() -> None:
    inner = ExceptionGroup("inner", [KeyError(), ValueError()])
    assert [type(leaf) for leaf in flatten_exception_group(ExceptionGroup("outer", [inner, OSError()]))] == [
        KeyError,
        ValueError,
        OSError,
    ]


async def test_service_loops_end_with_their_block() -> None:
    ended = False

    async def loop() -> None:
        nonlocal ended
        try:
            await trio.sleep_forever()
        finally:
            ended = True

    async with run_in_background(loop):
        await trio.testing.wait_all_tasks_blocked()
    assert ended


async def test_a_loop_that_crashes_ends_the_block() -> None:
    async def crash() -> None:
        raise OSError("the socket is gone")

    with pytest.raises(OSError, match="the socket is gone"):
        async with run_in_background(crash):
            await trio.sleep_forever()


async def test_map_concurrently_preserves_order_and_limits_concurrency(autojump_clock: trio.testing.MockClock) -> None:
    running = 0
    max_running = 0

    async def late(number: int) -> int:
        nonlocal running, max_running
        running += 1
        max_running = max(max_running, running)
        await trio.sleep(10 - number)
        running -= 1
        return number * 2

    assert await map_concurrently(late, range(10), max_concurrency=3) == [0, 2, 4, 6, 8, 10, 12, 14, 16, 18]
    assert max_running == 3
    assert await map_concurrently(late, []) == []


async def test_map_concurrently_cancels_other_items_on_failure() -> None:
    async def work(number: int) -> None:
        if number == 1:
            raise LookupError("one")
        await trio.sleep_forever()

    with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(LookupError, match="one"):
        await map_concurrently(work, range(3))


async def test_fast_acquire_waits_for_held_lock_and_honours_cancellation(
    autojump_clock: trio.testing.MockClock,
) -> None:
    lock = trio.Lock()
    order = list[str]()

    async def work(name: str) -> None:
        async with FastAcquire(lock):
            order.append(name)
            await trio.sleep(1)
        order.append(f"{name} ended")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work, "a")
        await trio.sleep(0.5)
        async with FastAcquire(lock):
            order.append("b")
        with trio.CancelScope() as scope:
            scope.cancel()
            async with FastAcquire(lock):
                order.append("cancelled")
    assert order == ["a", "a ended", "b"]
    assert not lock.locked()


async def test_hanging_folder_times_out_without_blocking_other_folders() -> None:
    """Network folders hang like this when their host is down."""
    finished = threading.Event()
    try:
        for _ in range(5):  # more than it has threads
            with pytest.raises(OSError, match="does not respond"):
                await run_folder_io_in_thread(Path("hung"), finished.wait, timeout=0.01)
        assert await run_folder_io_in_thread(Path("fine"), str.upper, "done", timeout=WAIT_TIMEOUT_SECONDS) == "DONE"
    finally:
        finished.set()
