"""Keeps what a person has confirmed in storage until all writes of the request are done."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Generic, TypeVar

import trio

from acme_manager.common.errors import AcmeManagerError, Unavailable
from acme_manager.server.services.collections.declaration import Declaration
from acme_manager.server.services.collections.stored import RecordTooLarge
from acme_manager.server.services.runtime.dependencies import NodeDeps

T = TypeVar("T")


class PendingRequests(Generic[T]):
    """Requests that the leader finishes after an interruption. Methods raise the errors of storage.

    The requests list credentials, which can be too many for the shared map. If the list exceeds even a storage
    record, only repeating a request finishes that request.
    """

    def __init__(self, deps: NodeDeps, declaration: Declaration[T]) -> None:
        self._ring = deps.ring
        self._requests = deps.collections.open(declaration)
        self._lock = trio.Lock()
        self._finished_in_term: int | None = None

    @asynccontextmanager
    async def record(self, key: str, request: T) -> AsyncIterator[None]:
        """Store a request in place of any earlier request with this key, until the block has succeeded."""
        async with self._lock:
            self._finished_in_term = None
            try:
                await self._requests.edit(key, lambda _: request)
            except RecordTooLarge:
                await self.discard(key)
            yield
            with suppress(Unavailable):  # left to `finish_all`
                await self.discard(key)

    async def replace(self, key: str, request: T) -> None:
        """Replace a stored request. A request that was discarded stays discarded."""
        await self._requests.edit(key, lambda stored: None if stored is None else request)

    async def discard(self, key: str) -> None:
        """Remove a request, if there is one."""
        await self._requests.delete(key)

    async def finish_all(self, finish: Callable[[T], Awaitable[None]]) -> None:
        """Finish all requests, then raise the first error. Reads storage only in a new term or after a request."""
        async with self._lock:
            term = self._ring.leader_term()
            if self._finished_in_term == term:
                return
            await self._requests.synchronizer.settle()
            errors = []
            for key, request in (await self._requests.stored.read_all_or_skip()).items():
                try:
                    await finish(request)
                    await self.discard(key)
                except AcmeManagerError as error:
                    errors.append(error)
            if errors:
                raise errors[0]
            self._finished_in_term = term
