"""Keeps resources open between the service's runs: connections to the server, and the Vault login."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Generic, TypeVar

import structlog
import trio

_log = structlog.get_logger(__name__)

T = TypeVar("T")


class ReusableResource(Generic[T]):
    """A resource that is opened once, and reopened when its key changes or it has failed.

    The resource lives in `nursery`; without a nursery, it is closed after each use.
    """

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._lock = trio.Lock()
        self._current: _RefCountedResource[T] | None = None

    @asynccontextmanager
    async def open_or_reuse(
        self, key: object, open_resource: Callable[[], AbstractAsyncContextManager[T]]
    ) -> AsyncIterator[T]:
        """Yield the resource that is already open for an equal `key`, or else a new one from `open_resource`."""
        if self.nursery is None:
            async with open_resource() as value:
                yield value
            return
        async with self._lock:
            opened = self._current
            if opened is None or opened.key != key or opened.closed:
                replacement = _RefCountedResource[T](key)
                await self.nursery.start(replacement.hold_open_until_released, open_resource)
                if opened is not None:
                    opened.release_reference()
                opened = replacement
                self._current = replacement
            opened.users += 1
        try:
            yield opened.value
        finally:
            opened.release_reference()


class _RefCountedResource(Generic[T]):
    """An open resource that is closed when its last user releases it. Its `ReusableResource` counts as a user."""

    value: T

    def __init__(self, key: object) -> None:
        self.key = key
        self.closed = False
        self.users = 1
        self._released = trio.Event()

    async def hold_open_until_released(
        self, open_resource: Callable[[], AbstractAsyncContextManager[T]], task_status: trio.TaskStatus[None]
    ) -> None:
        """Open the resource, and close it once released. An error after opening is logged, and the next use reopens."""
        opened = False
        try:
            async with open_resource() as self.value:
                opened = True
                task_status.started()
                await self._released.wait()
        except Exception as error:
            if not opened:
                raise
            _log.error(
                "the connection to the server or to Vault failed, the agent reconnects when needed. No action is "
                "needed unless this repeats",
                exc_info=error,
            )
        finally:
            self.closed = True

    def release_reference(self) -> None:
        """Record that one user no longer needs the resource."""
        self.users -= 1
        if not self.users:
            self._released.set()
