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

_TURN = 0.005  # seconds
_SLICE, _FEW = 10_000, 1000  # texts, items
_THREADS: dict[Hashable, trio.CapacityLimiter] = {}  # of each folder: they hang with it

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


def leaves(error: BaseException) -> list[BaseException]:
    """Return the errors inside a group, at any depth; for an error that is not a group, the error itself."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in leaves(inner)]
    return [error]


@contextmanager
def lone_error() -> Iterator[None]:
    """Raise a nursery's only error as itself; several errors stay a group.

    A cancellation beside it is left out: handlers would not know the group, and Trio repeats it at the next checkpoint.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        error = _only(leaves(group))
        if error is None:
            raise
        context = error.__context__
        try:
            raise error
        finally:
            error.__context__ = context  # instead of the group that contained it
            del error, context


def _only(errors: list[BaseException]) -> BaseException | None:
    found = [error for error in errors if not isinstance(error, trio.Cancelled)] or errors
    return found[0] if len(found) == 1 else None


@asynccontextmanager
async def background(*loops: Callable[[], Awaitable[object]]) -> AsyncIterator[trio.Nursery]:
    """Run service loops until the block ends.

    A loop that raises ends the block: a process that fails loudly is better than one with a dead service.
    """
    with lone_error():
        async with trio.open_nursery() as nursery:
            for loop in loops:
                nursery.start_soon(loop)
            yield nursery
            nursery.cancel_scope.cancel(reason="the block that needed it has ended")


@contextmanager
def ending_after(seconds: float, error: Exception) -> Iterator[trio.CancelScope]:
    """End the block after so many seconds, and raise this error then."""
    with trio.move_on_after(seconds) as scope:
        yield scope
    if scope.cancelled_caught:
        raise error


@contextmanager
def included(item: T, items: list[T]) -> Iterator[None]:
    """Keep an item in a list, such as that of listeners, until the block ends."""
    items.append(item)
    try:
        yield
    finally:
        items.remove(item)


class KeyedLocks:
    """Locks by key. A key is forgotten when nobody needs its lock any more."""

    def __init__(self) -> None:
        self._locks = WeakValueDictionary[Hashable, trio.Lock]()

    @asynccontextmanager
    async def hold(self, key: Hashable) -> AsyncIterator[None]:
        """Hold the lock of a key until the block ends."""
        lock = self._locks.setdefault(key, trio.Lock())
        async with lock:
            yield


class Bell:
    """Wakes the one loop that waits for it. If it rings while the loop is busy, the next wait returns immediately."""

    def __init__(self) -> None:
        self.rings = 0
        self._rung = trio.Event()
        self.interrupts = trio.CancelScope()  # what ends when it rings; each use needs a new one

    def ring(self) -> None:
        """Wake the loop."""
        self.rings += 1
        self._rung.set()
        self.interrupts.cancel()

    async def wait(self) -> None:
        """Return once it has rung since the last wait."""
        await self._rung.wait()
        self._rung = trio.Event()


class Waits(Generic[T]):
    """Tasks that wait for a change of something. None does once the server stops, so that nobody holds that up."""

    def __init__(self) -> None:
        self._events: dict[T, set[trio.Event]] = {}
        self.closed = False

    def __contains__(self, subject: T) -> bool:
        return subject in self._events

    async def for_change(self, *subjects: T) -> None:
        """Wait until one of these changes."""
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

    def wake(self, subject: T) -> None:
        """End the waits for something that has changed."""
        for event in self._events.get(subject, ()):
            event.set()

    async def close_when(self, stopping: trio.Event) -> None:
        """End every wait once `stopping` is set. From then on, `closed` says that there shall be no others."""
        await stopping.wait()
        self.closed = True
        for subject in self._events:
            self.wake(subject)


async def arrives(
    is_there: Callable[[], object], watched_by: Callable[..., AbstractContextManager[None]], within: float
) -> bool:
    """Return whether something is there, or comes within some seconds; `watched_by` calls a function at each change."""
    came = trio.Event()

    def look(*_change: object) -> None:
        if is_there():
            came.set()

    with watched_by(look), trio.move_on_after(within):
        look()
        await came.wait()
    return came.is_set()


async def aside(much: bool, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a pure function, in a thread if it has much to do, so that the event loop keeps running."""
    if much:
        return await trio.to_thread.run_sync(partial(function, *args, **kwargs))
    return function(*args, **kwargs)


async def in_folder(folder: Hashable, function: Callable[..., R], *args: object, patience: float = 10.0) -> R:
    """Call a function for a folder that may be on another host, and hang while that is off. Then raises OSError."""
    limiter = _THREADS.setdefault(folder, trio.CapacityLimiter(4))
    with trio.move_on_after(patience):
        return await trio.to_thread.run_sync(function, *args, limiter=limiter, abandon_on_cancel=True)
    raise OSError(ETIMEDOUT, "the directory does not respond; if it is a network share, check that its server is up")


class Checkpoints:
    """Lets other tasks run while a long loop computes: `take` a turn for every item."""

    def __init__(self) -> None:
        self._began = time.perf_counter()

    async def take(self) -> None:
        """Yield to other tasks if this one has computed for some milliseconds."""
        if time.perf_counter() - self._began > _TURN:
            await trio.lowlevel.checkpoint()
            self._began = time.perf_counter()


class Gently(Checkpoints, Generic[T]):
    """Many items, between which other tasks run: `async for one in Gently(items)`."""

    def __init__(self, items: Iterable[T]) -> None:
        super().__init__()
        self._items = iter(items)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if time.perf_counter() - self._began > _TURN:  # a call of `take` each time would take as long as all the rest
            await self.take()
        for item in self._items:
            return item
        raise StopAsyncIteration


async def sort_gently(texts: list[str]) -> None:
    """Sort a long list in slices, between which other tasks run."""
    turns = Checkpoints()
    for start in range(0, len(texts), _SLICE):
        texts[start : start + _SLICE] = sorted(texts[start : start + _SLICE])
        await turns.take()
    texts.sort()  # which takes far less time once its parts are sorted


async def let_go(items: list[Any]) -> None:
    """Empty a long list that nobody needs any more: to free all of its items at once takes long."""
    turns = Checkpoints()
    while items:
        del items[-_FEW:]
        await turns.take()


async def together(function: Callable[[T], Awaitable[R]], items: Collection[T], *, at_once: int = 64) -> list[R]:
    """Call a function for many items, up to `at_once` at a time, and return the results in the order of the items.

    The first error cancels the other calls and is raised as itself.
    """
    if len(items) == 1:  # most certificates have one name, and a task costs as much as a small request
        (item,) = items
        return [await function(item)]
    results: list[Any] = [None] * len(items)
    errors: list[Exception] = []
    waiting = iter(enumerate(items))

    async def worker() -> None:
        for index, item in waiting:
            try:
                results[index] = await function(item)
            except Exception as error:  # noqa: BLE001 raised below, outside the nursery
                errors.append(error)
                nursery.cancel_scope.cancel(reason="another of these has failed")

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_once, len(items))):
            nursery.start_soon(worker)
    if errors:
        raise errors[0]
    return results


class Turn:
    """Holds a lock or a place until the block ends. If it is free, the block begins at once.

    Trio itself would let other tasks run first. An order takes some forty such turns.
    """

    def __init__(self, turns: trio.Lock | trio.Semaphore | trio.CapacityLimiter) -> None:
        self._turns = turns

    def __aenter__(self) -> Awaitable[None]:
        return take_turn(self._turns)

    async def __aexit__(self, *_: object) -> None:
        self._turns.release()


async def take_turn(turns: trio.Lock | trio.Semaphore | trio.CapacityLimiter) -> None:
    """Begin a turn as `Turn` does. The caller has to release it."""
    await trio.lowlevel.checkpoint_if_cancelled()
    try:
        turns.acquire_nowait()
    except trio.WouldBlock:
        await turns.acquire()


class Alarm:
    """Calls `tick` at `deadline()`. When the deadline may have changed, call `moved`."""

    def __init__(self, deadline: Callable[[], float], tick: Callable[[], None]) -> None:
        self._deadline, self._tick = deadline, tick
        self._sleep = trio.CancelScope()

    async def run(self) -> None:
        """Tick forever. An exception in a tick ends it."""
        while True:
            self._sleep = trio.CancelScope(deadline=self._deadline())
            with self._sleep:
                await trio.sleep_forever()
            await trio.lowlevel.checkpoint()  # a core that is always due must not starve other tasks
            self._tick()

    def moved(self) -> None:
        """Reread the deadline. Call this after every call to the core."""
        self._sleep.deadline = self._deadline()
