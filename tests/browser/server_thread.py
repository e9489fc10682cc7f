"""Runs asynchronous test servers for synchronous tests, since Playwright's sync API needs a thread without a loop."""

from __future__ import annotations

import queue
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Generic, TypeVar

import attrs
import trio

T = TypeVar("T")
Result = TypeVar("Result")


@attrs.frozen(eq=False)
class ServerThread(Generic[T]):
    """An open resource, and the Trio run that holds it."""

    value: T
    _token: trio.lowlevel.TrioToken

    def call(self, work: Callable[..., Awaitable[Result]], *args: object) -> Result:
        """Run an async function in the Trio thread, and wait for its result."""
        return trio.from_thread.run(work, *args, trio_token=self._token)

    def run(self, work: Callable[[], Result]) -> Result:
        """Run a synchronous function in the Trio thread, and return its result."""
        return trio.from_thread.run_sync(work, trio_token=self._token)


@contextmanager
def server_thread(opening: Callable[[], AbstractAsyncContextManager[T]]) -> Iterator[ServerThread[T]]:
    """Keep an async context manager open in its own thread. Its errors are raised in the calling thread."""
    opened: queue.SimpleQueue[ServerThread[T] | BaseException] = queue.SimpleQueue()
    ending = trio.Event()
    failures: list[BaseException] = []

    async def hold() -> None:
        async with opening() as value:
            opened.put(ServerThread(value, trio.lowlevel.current_trio_token()))
            await ending.wait()

    def run() -> None:
        try:
            trio.run(hold)
        except BaseException as error:  # noqa: ASYNC103, BLE001 it is raised in the other thread
            failures.append(error)
            opened.put(error)

    # Not a daemon thread: its child processes live only as long as the thread.
    thread = threading.Thread(target=run, name="server_thread")
    thread.start()
    found = opened.get()
    if isinstance(found, BaseException):
        thread.join()
        raise found
    try:
        yield found
    finally:
        found.run(ending.set)
        thread.join()
    if failures:
        raise failures[0]
