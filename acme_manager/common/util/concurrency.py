"""Trio helpers for structured concurrency, locking and cooperative scheduling."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Hashable, Iterable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from errno import ETIMEDOUT
from functools import partial
from typing import Any, Generic, ParamSpec, Self, TypeVar
from weakref import WeakValueDictionary

import trio

_TIME_SLICE_SECONDS = 0.005  # how long a task may compute before it yields
_MAX_ADMITTED_PER_LOOP_ITERATION = 8  # each starts a request or response, which takes about a millisecond
_SORT_BATCH_SIZE = 10_000
_CLEAR_BATCH_SIZE = 1000
_THREAD_LIMITERS: dict[Hashable, trio.CapacityLimiter] = {}  # by folder: a hung folder blocks only its own threads
_COMPUTATION_LIMITER = trio.lowlevel.RunVar[trio.CapacityLimiter | None]("computation_limiter")

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


def flatten_exception_group(error: BaseException) -> list[BaseException]:
    """Return the errors inside a group, at any depth; for an error that is not a group, the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in flatten_exception_group(inner)]
    return [error]


@contextmanager
def unwrap_single_exception() -> Iterator[None]:
    """Raise a nursery's only error directly instead of as a group. Several errors stay a group.

    An accompanying cancellation is dropped: handlers would not recognize the group, and Trio raises the cancellation
    again at the next checkpoint.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        error = _find_single_error(flatten_exception_group(group))
        if error is None:
            raise
        context = error.__context__
        try:
            raise error
        finally:
            error.__context__ = context  # instead of the group that contained it
            del error, context


def _find_single_error(errors: list[BaseException]) -> BaseException | None:
    candidates = [error for error in errors if not isinstance(error, trio.Cancelled)] or errors
    return candidates[0] if len(candidates) == 1 else None


@asynccontextmanager
async def run_in_background(*loops: Callable[[], Awaitable[object]]) -> AsyncIterator[trio.Nursery]:
    """Run service loops until the block ends.

    A loop that raises ends the block: a process that fails loudly is better than one with a dead service.
    """
    with unwrap_single_exception():
        async with trio.open_nursery() as nursery:
            for loop in loops:
                nursery.start_soon(loop)
            yield nursery
            nursery.cancel_scope.cancel(reason="the block that needed it has ended")


@contextmanager
def raise_on_timeout(seconds: float, error: Exception) -> Iterator[trio.CancelScope]:
    """Cancel the block after `seconds`, and then raise `error`."""
    with trio.move_on_after(seconds) as scope:
        yield scope
    if scope.cancelled_caught:
        raise error


@contextmanager
def temporarily_append(item: T, items: list[T]) -> Iterator[None]:
    """Keep an item in a list, such as a list of listeners, until the block ends."""
    items.append(item)
    try:
        yield
    finally:
        items.remove(item)


class KeyedLocks:
    """One lock per key. A lock is discarded when no task holds it or waits for it."""

    def __init__(self) -> None:
        self._locks = WeakValueDictionary[Hashable, trio.Lock]()

    @asynccontextmanager
    async def hold(self, key: Hashable) -> AsyncIterator[None]:
        """Hold the lock of a key until the block ends."""
        lock = self._locks.setdefault(key, trio.Lock())
        async with lock:
            yield

    async def wait_for_current_holders(self) -> None:
        """Return once all tasks that hold or wait for a lock now have released it."""
        for lock in list(self._locks.values()):
            async with lock:
                pass


class WakeupEvent:
    """An auto-reset event that wakes a single loop.

    If the event is notified while the loop is busy, the next wait returns immediately.
    """

    def __init__(self) -> None:
        self.notify_count = 0
        self._event = trio.Event()
        self.interrupt_scope = trio.CancelScope()  # cancelled by `notify`; each use needs a new scope

    def notify(self) -> None:
        """Wake the loop."""
        self.notify_count += 1
        self._event.set()
        self.interrupt_scope.cancel()

    async def wait(self) -> None:
        """Return once `notify` has been called since the last wait."""
        await self._event.wait()
        self._event = trio.Event()


class ChangeWaiters(Generic[T]):
    """Tasks that wait for a subject to change. All waits end when the server stops, so that none delays shutdown."""

    def __init__(self) -> None:
        self._events: dict[T, set[trio.Event]] = {}
        self.closed = False

    def __contains__(self, subject: T) -> bool:
        return subject in self._events

    async def wait_for_change(self, *subjects: T) -> None:
        """Wait until one of the subjects changes."""
        event = trio.Event()
        for subject in subjects:
            self._events.setdefault(subject, set()).add(event)
        try:
            await event.wait()
        finally:
            for subject in subjects:
                self._events[subject].discard(event)
                if not self._events[subject]:
                    del self._events[subject]

    def notify_change(self, subject: T) -> None:
        """Wake the tasks that wait for this subject."""
        for event in self._events.get(subject, ()):
            event.set()

    async def close_on_shutdown(self, stopping: trio.Event) -> None:
        """Wake all tasks once `stopping` is set. From then on, `closed` tells callers not to start new waits."""
        await stopping.wait()
        self.closed = True
        self.notify_all()

    def notify_all(self) -> None:
        """Wake all waiting tasks."""
        for subject in self._events:
            self.notify_change(subject)


async def wait_for_condition(
    condition: Callable[[], object], subscribe: Callable[..., AbstractContextManager[None]], timeout: float
) -> bool:
    """Return whether a condition is true, or becomes true within `timeout` seconds.

    `subscribe` registers a callback that is called on every change.
    """
    condition_met = trio.Event()

    def check_condition(*_change: object) -> None:
        if condition():
            condition_met.set()

    with subscribe(check_condition), trio.move_on_after(timeout):
        check_condition()
        await condition_met.wait()
    return condition_met.is_set()


async def compute_in_thread(function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a function that computes and does no I/O in a worker thread, so that the event loop keeps running.

    Calls run one at a time. More threads would finish no sooner, because they share the interpreter lock, but the event
    loop would have to compete with all of them after each system call, and the leader would lose its lease.
    """
    limiter = _COMPUTATION_LIMITER.get(None)
    if limiter is None:
        limiter = trio.CapacityLimiter(1)
        _COMPUTATION_LIMITER.set(limiter)
    return await trio.to_thread.run_sync(partial(function, *args, **kwargs), limiter=limiter)


async def run_in_thread_if(is_expensive: bool, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a pure function, with `compute_in_thread` if it is expensive."""
    if is_expensive:
        return await compute_in_thread(function, *args, **kwargs)
    return function(*args, **kwargs)


async def run_folder_io_in_thread(
    folder: Hashable, function: Callable[..., R], *args: object, timeout: float = 10.0
) -> R:
    """Call a function that accesses a folder, in a worker thread. Raises OSError after `timeout` seconds.

    The folder may be a network share, which hangs while its server is down.
    """
    limiter = _THREAD_LIMITERS.setdefault(folder, trio.CapacityLimiter(4))
    with trio.move_on_after(timeout):
        return await trio.to_thread.run_sync(function, *args, limiter=limiter, abandon_on_cancel=True)
    raise OSError(ETIMEDOUT, "the directory does not respond; if it is a network share, check that its server is up")


class PeriodicYielder:
    """Lets other tasks run during a long computation. Call `yield_if_due` for every item."""

    def __init__(self) -> None:
        self._slice_started_at = time.perf_counter()

    async def yield_if_due(self) -> None:
        """Yield to other tasks if the current task has used up its time slice."""
        if time.perf_counter() - self._slice_started_at > _TIME_SLICE_SECONDS:
            await trio.lowlevel.checkpoint()
            self._slice_started_at = time.perf_counter()


class BurstLimiter:
    """Admits a few waiting tasks in each iteration of the event loop, in the order of their arrival.

    Trio runs every runnable task before it checks sockets and timers again. If thousands of requests proceeded at once,
    each iteration would take up to a second, and the leader could not renew its lease in time.
    """

    def __init__(self) -> None:
        self._slots = trio.Semaphore(_MAX_ADMITTED_PER_LOOP_ITERATION)

    async def wait_for_turn(self) -> None:
        """Wait until the caller may proceed."""
        await self._slots.acquire()  # always yields, so the slot is taken until the next iteration
        self._slots.release()


class CooperativeIterator(PeriodicYielder, Generic[T]):
    """Iterates over many items and lets other tasks run in between: `async for item in CooperativeIterator(items)`."""

    def __init__(self, items: Iterable[T]) -> None:
        super().__init__()
        self._items = iter(items)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        # The time is checked inline: a call per item would double the cost.
        if time.perf_counter() - self._slice_started_at > _TIME_SLICE_SECONDS:
            await self.yield_if_due()
        for item in self._items:
            return item
        raise StopAsyncIteration


async def sort_cooperatively(texts: list[str]) -> None:
    """Sort a long list in place, in batches between which other tasks run."""
    yielder = PeriodicYielder()
    for start in range(0, len(texts), _SORT_BATCH_SIZE):
        texts[start : start + _SORT_BATCH_SIZE] = sorted(texts[start : start + _SORT_BATCH_SIZE])
        await yielder.yield_if_due()
    texts.sort()  # much faster now that the batches are sorted


async def clear_list_incrementally(items: list[Any]) -> None:
    """Empty a long list in batches, because freeing all items in one step would block the event loop."""
    yielder = PeriodicYielder()
    while items:
        del items[-_CLEAR_BATCH_SIZE:]
        await yielder.yield_if_due()


async def map_concurrently(
    function: Callable[[T], Awaitable[R]], items: Collection[T], *, max_concurrency: int = 64
) -> list[R]:
    """Call a function concurrently for many items, and return the results in the order of the items.

    The first error cancels the other calls, and is raised directly instead of as a group.
    """
    if len(items) == 1:  # most certificates have one name, and a task costs as much as a small request
        (item,) = items
        return [await function(item)]
    results: list[Any] = [None] * len(items)
    errors: list[Exception] = []
    pending = iter(enumerate(items))

    async def process_pending_items() -> None:
        for index, item in pending:
            try:
                results[index] = await function(item)
            except Exception as error:  # noqa: BLE001 raised below, outside the nursery
                errors.append(error)
                nursery.cancel_scope.cancel(reason="another of these has failed")

    async with trio.open_nursery() as nursery:
        for _ in range(min(max_concurrency, len(items))):
            nursery.start_soon(process_pending_items)
    if errors:
        raise errors[0]
    return results


class FastAcquire:
    """Holds a lock or semaphore until the block ends, and enters the block without yielding if it is free.

    Trio itself would let other tasks run first. An order needs about forty such acquisitions.
    """

    def __init__(self, lock: trio.Lock | trio.Semaphore | trio.CapacityLimiter) -> None:
        self._lock = lock

    def __aenter__(self) -> Awaitable[None]:
        return acquire_without_yielding(self._lock)

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


async def acquire_without_yielding(lock: trio.Lock | trio.Semaphore | trio.CapacityLimiter) -> None:
    """Acquire a lock or semaphore, yielding only if it is not free. The caller must release it."""
    await trio.lowlevel.checkpoint_if_cancelled()
    try:
        lock.acquire_nowait()
    except trio.WouldBlock:
        await lock.acquire()


class DeadlineTimer:
    """Calls `tick` at `deadline()`. Call `reschedule` whenever the deadline may have changed."""

    def __init__(self, deadline: Callable[[], float], tick: Callable[[], None]) -> None:
        self._deadline = deadline
        self._tick = tick
        self._sleep_scope = trio.CancelScope()

    async def run(self) -> None:
        """Call `tick` at every deadline, until `tick` raises an exception."""
        while True:
            self._sleep_scope = trio.CancelScope(deadline=self._deadline())
            with self._sleep_scope:
                await trio.sleep_forever()
            await trio.lowlevel.checkpoint()  # a timer that is always due must not starve other tasks
            self._tick()

    def reschedule(self) -> None:
        """Read the deadline again. Call this after every call to the state machine that sets the deadline."""
        self._sleep_scope.deadline = self._deadline()
