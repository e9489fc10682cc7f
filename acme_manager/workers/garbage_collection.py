"""Keeps the pauses of Python's garbage collector much shorter than the leader's lease.

A collection blocks the event loop for about a microsecond per object, and each waiting agent has some 300 objects.
"""

from __future__ import annotations

import gc
import sys

import structlog
import trio

_log = structlog.get_logger(__name__)

_SETTLE_SECONDS = 60.0  # after loading, until all long-lived objects for each certificate exist
# With a much longer interval, too many records would have been replaced. With a much shorter one, too much garbage
# would be frozen permanently.
_FREEZE_INTERVAL_SECONDS = 86400.0
_MAX_TASKS_FOR_FULL_COLLECTIONS = 2000  # a waiting agent has four tasks
_YOUNG_COLLECTION_INTERVAL_SECONDS = 0.5
_UNREACHABLE_THRESHOLD = 2**31 - 1
_HEAP_CHECK_INTERVAL_SECONDS = 60.0
_HEAP_BLOCKS_PER_TASK = 100  # a quarter of a waiting agent's allocations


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
    """While the node has many connections, collect young objects on a timer, and suspend full collections.

    Python starts a collection when allocations outnumber deallocations. Each long poll replaces another, so the young
    generations would grow until they contain all waiting requests. Never returns.
    """
    thresholds = gc.get_threshold()
    try:
        while True:
            await trio.sleep(_YOUNG_COLLECTION_INTERVAL_SECONDS)
            if _count_tasks() > _MAX_TASKS_FOR_FULL_COLLECTIONS:
                gc.set_threshold(thresholds[0], thresholds[1], _UNREACHABLE_THRESHOLD)
                gc.collect(1)
            else:
                gc.set_threshold(*thresholds)
    finally:
        gc.set_threshold(*thresholds)


async def collect_when_heap_has_doubled(loaded: trio.Event) -> None:
    """Limit the garbage that can accumulate while `limit_gc_pauses` suspends full collections. Never returns.

    The collection can take seconds, so it is a last resort. Growth that new connections explain does not count.
    """
    await loaded.wait()
    await trio.sleep(_SETTLE_SECONDS)
    base_blocks = sys.getallocatedblocks() - _estimate_task_blocks()
    while True:
        await trio.sleep(_HEAP_CHECK_INTERVAL_SECONDS)
        if _count_tasks() > _MAX_TASKS_FOR_FULL_COLLECTIONS:
            if sys.getallocatedblocks() <= 2 * (base_blocks + _estimate_task_blocks()):
                continue
            gc.unfreeze()  # the daily freeze has included garbage
            collected = gc.collect()
            gc.freeze()
            _log.info("ran a full garbage collection because memory use has doubled", collected=collected)
        base_blocks = sys.getallocatedblocks() - _estimate_task_blocks()


def _count_tasks() -> int:
    return trio.lowlevel.current_statistics().tasks_living


def _estimate_task_blocks() -> int:
    return _count_tasks() * _HEAP_BLOCKS_PER_TASK
