"""What a service keeps open between its runs: connections to the server, and the login at Vault."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Generic, TypeVar

import structlog
import trio

_log = structlog.get_logger(__name__)

T = TypeVar("T")


class KeptOpen(Generic[T]):
    """Something that is opened once, and again when another one is needed.

    It is kept in `nursery`; without one, it is closed after each use.
    """

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._turn = trio.Lock()
        self._current: _Opened[T] | None = None

    @asynccontextmanager
    async def use(self, key: object, open: Callable[[], AbstractAsyncContextManager[T]]) -> AsyncIterator[T]:
        """Yield what `open` opens, or what it has opened before for an equal `key`."""
        if self.nursery is None:
            async with open() as value:
                yield value
            return
        async with self._turn:
            opened = self._current
            if opened is None or opened.key != key or opened.ended:
                new = _Opened[T](key)
                await self.nursery.start(new.run, open)
                if opened is not None:
                    opened.leave()
                self._current = opened = new
            opened.users += 1
        try:
            yield opened.value
        finally:
            opened.leave()


class _Opened(Generic[T]):
    """It stays open until nobody uses it any longer; the first user is who keeps it for the next ones."""

    value: T

    def __init__(self, key: object) -> None:
        self.key, self.ended = key, False
        self.users, self._unneeded = 1, trio.Event()

    async def run(self, open: Callable[[], AbstractAsyncContextManager[T]], task_status: trio.TaskStatus[None]) -> None:
        """Open it, and close it again. What goes wrong in between is logged, and the next use opens another one."""
        begun = False
        try:
            async with open() as self.value:
                begun = True
                task_status.started()
                await self._unneeded.wait()
        except Exception as error:
            if not begun:
                raise
            _log.error(
                "the connection to the server or to Vault failed, the agent reconnects when needed. No action is "
                "needed unless this repeats",
                exc_info=error,
            )
        finally:
            self.ended = True

    def leave(self) -> None:
        """Note that one of its users needs it no longer."""
        self.users -= 1
        if not self.users:
            self._unneeded.set()
