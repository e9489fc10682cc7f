"""Keeps the pauses of Python's garbage collector short.

A collection blocks the event loop for about a microsecond per object, and each waiting agent has some 300 objects.
"""

from __future__ import annotations

import gc
import random
import sys
import time

import structlog
import trio

_log = structlog.get_logger(__name__)

_SETTLE_SECONDS = 60.0  # after loading, until all long-lived objects for each certificate exist
# With a much longer interval, too many records would have been replaced. With a much shorter one, too much garbage
# would be frozen permanently.
_FREEZE_INTERVAL_SECONDS = 86400.0
_MAX_TASKS_FOR_FULL_COLLECTIONS = 1500  # a waiting agent has three tasks
_YOUNG_COLLECTION_INTERVAL_SECONDS = 0.5
_YOUNG_COLLECTIONS_PER_TASK_COUNT = 20  # Trio's statistics visit every socket, which costs more than a collection
_UNREACHABLE_THRESHOLD = 2**31 - 1
_HEAP_CHECK_INTERVAL_SECONDS = 60.0
_HEAP_BLOCKS_PER_TASK = 130  # a third of a waiting agent's allocations


async def freeze_gc_periodically(loaded: trio.Event) -> None:
    """Exclude existing objects from garbage collection: when `loaded` is set, a minute later, and daily.

    Records have no reference cycles, so reference counting still frees them. Never returns.
    """
    await loaded.wait()
    gc.freeze()  # includes the little start-up garbage: collecting it now would delay the first requests
    await trio.sleep(_SETTLE_SECONDS)
    while True:
        gc.collect(1)  # frozen garbage would never be collected
        gc.freeze()
        await trio.sleep(_FREEZE_INTERVAL_SECONDS)


async def limit_gc_pauses() -> None:
    """Keep Python's automatic collections short. Never returns.

    While the node has many connections, young objects are collected on a timer, and full collections are suspended.
    Python starts a collection when allocations outnumber deallocations. Each long poll replaces another, so the young
    generations would grow until they contain all waiting requests.
    """
    thresholds = gc.get_threshold()
    is_suspended = False
    try:
        while True:
            await trio.sleep(_YOUNG_COLLECTION_INTERVAL_SECONDS)
            if _count_tasks() > _MAX_TASKS_FOR_FULL_COLLECTIONS:
                is_suspended = True
                gc.set_threshold(thresholds[0], thresholds[1], _UNREACHABLE_THRESHOLD)
                await _collect_young_objects_on_timer()
            elif is_suspended:
                is_suspended = False
                gc.freeze()  # otherwise the next collection would scan everything that has accumulated
                gc.set_threshold(*thresholds)
    finally:
        gc.set_threshold(*thresholds)


async def _collect_young_objects_on_timer() -> None:
    """Run the young collections until the tasks are to be counted again."""
    gc.collect(1)
    for _ in range(_YOUNG_COLLECTIONS_PER_TASK_COUNT - 1):
        await trio.sleep(_YOUNG_COLLECTION_INTERVAL_SECONDS)
        gc.collect(1)


async def collect_when_heap_has_doubled(loaded: trio.Event) -> None:
    """Free the garbage that automatic collections don't reach. Never returns.

    Growth that new connections explain does not count.
    """
    await loaded.wait()
    await trio.sleep(_SETTLE_SECONDS)
    base_blocks = _count_blocks_without_tasks()
    jitter = random.SystemRandom()  # nodes with equal heaps must not pause together
    while True:
        await trio.sleep(_HEAP_CHECK_INTERVAL_SECONDS * jitter.uniform(0.5, 1.5))
        if sys.getallocatedblocks() > 2 * (base_blocks + _estimate_task_blocks()):
            _collect_whole_heap()
            base_blocks = _count_blocks_without_tasks()


def _collect_whole_heap() -> None:
    """Run a collection that includes frozen objects."""
    started_at = time.monotonic()
    gc.unfreeze()
    collected = gc.collect()
    gc.freeze()
    seconds = time.monotonic() - started_at
    _log.info(
        "ran a full garbage collection because memory use has doubled", collected=collected, seconds=round(seconds, 3)
    )


def _count_blocks_without_tasks() -> int:
    return sys.getallocatedblocks() - _estimate_task_blocks()


def _count_tasks() -> int:
    return trio.lowlevel.current_statistics().tasks_living


def _estimate_task_blocks() -> int:
    return _count_tasks() * _HEAP_BLOCKS_PER_TASK
