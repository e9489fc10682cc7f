"""Virtual time stands still while a thread is working."""

from __future__ import annotations

import time

import pytest
import trio

pytestmark = pytest.mark.exhaustive


async def test_a_thread_that_computes_for_long_takes_no_virtual_time(autojump_clock: object) -> None:
    began = trio.current_time()
    with trio.move_on_after(3600) as an_hour:
        await trio.to_thread.run_sync(compute, abandon_on_cancel=True)
    assert not an_hour.cancelled_caught
    assert trio.current_time() == began


def compute() -> None:
    until = time.thread_time() + 0.1  # seconds, far more than the clock rests for
    while time.thread_time() < until:
        pass
