from __future__ import annotations

import gc
import sys
import weakref
from functools import partial

import pytest
import trio
import trio.testing

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.workers import garbage_collection
from acme_manager.server.workers.garbage_collection import (
    collect_when_heap_has_doubled,
    freeze_gc_periodically,
    limit_gc_pauses,
)

pytestmark = pytest.mark.exhaustive

MANY_TASKS = 3000


class Cycle:
    def __init__(self) -> None:
        self.itself = self


async def test_loaded_state_is_frozen_out_of_garbage_collection(autojump_clock: trio.testing.MockClock) -> None:
    loaded = trio.Event()
    records = [[number] for number in range(1000)]

    def count_tracked_records() -> int:
        record_ids = set(map(id, records))
        return sum(id(tracked) in record_ids for tracked in gc.get_objects())

    async with run_in_background(lambda: freeze_gc_periodically(loaded)):
        await trio.sleep(3600)
        assert count_tracked_records() == 1000
        loaded.set()
        await trio.sleep(3600)
        assert count_tracked_records() == 0
        records += [[number] for number in range(10)]
        assert count_tracked_records() == 10
        await trio.sleep(86400)
        assert count_tracked_records() == 0


async def test_many_connections_keep_young_generations_small_and_suspend_full_collections(
    autojump_clock: trio.testing.MockClock,
) -> None:
    thresholds = gc.get_threshold()
    async with run_in_background(limit_gc_pauses):
        await trio.sleep(1)
        assert gc.get_threshold() == thresholds
        async with run_in_background(*[trio.sleep_forever] * MANY_TASKS):
            waiting_request = Cycle()
            garbage = weakref.ref(Cycle())
            await trio.sleep(1)
            assert garbage() is None
            assert not any(young is waiting_request for young in (*gc.get_objects(0), *gc.get_objects(1)))
            assert gc.get_threshold()[2] > 10**9
        await trio.sleep(11)
        assert gc.get_threshold() == thresholds


async def test_old_garbage_is_collected_once_the_heap_has_doubled(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = 100_000
    tasks = 0
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: blocks)
    monkeypatch.setattr(garbage_collection, "_count_tasks", lambda: tasks)
    loaded = trio.Event()
    loaded.set()
    garbage = weakref.ref(Cycle())
    gc.freeze()
    async with run_in_background(partial(collect_when_heap_has_doubled, loaded)):
        await trio.sleep(600)
        tasks = MANY_TASKS
        blocks = 600_000  # the connections explain this growth
        await trio.sleep(600)
        assert garbage() is not None
        blocks = 1_200_000
        await trio.sleep(600)
        assert garbage() is None
        garbage = weakref.ref(Cycle())
        gc.freeze()
        await trio.sleep(600)
        assert garbage() is not None  # the heap has not doubled again
