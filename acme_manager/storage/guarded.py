"""A Storage wrapper that verifies the storage identity before each operation, and reports changes to the cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from typing import Any

from typing_extensions import override

from acme_manager.ports.cluster import StorageGuard
from acme_manager.ports.storage import Storage, Versioned, VersionInfo


class GuardedStorage(Storage):
    """Wraps storage so that every operation raises WrongStorage unless it is the cluster's own storage.

    `change_context` returns the context manager that is entered around a change of the secret at a path.
    """

    def __init__(
        self,
        storage: Storage,
        guard: StorageGuard,
        changing: Callable[[str], AbstractAsyncContextManager[None]] = lambda _path: nullcontext(),
    ) -> None:
        self._storage = storage
        self._guard = guard
        self._changing = changing

    @override
    async def get(self, key: str, version: int | None = None) -> Versioned:
        await self._guard.require()
        return await self._storage.get(key, version)

    @override
    async def get_current(self, key: str, *, recent: float = 0.0) -> Versioned:
        await self._guard.require()
        return await self._storage.get_current(key, recent=recent)

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        await self._guard.require()
        return await self._storage.list(prefix, skip=skip)

    @override
    async def versions(self, key: str) -> Sequence[VersionInfo]:
        await self._guard.require()
        return await self._storage.versions(key)

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        async with self._change(key, partial(self._has, key, expected + 1)):
            return await self._storage.put(key, value, expected=expected)

    @override
    async def delete(self, key: str) -> None:
        async with self._change(key, partial(self._lacks, key)):
            await self._storage.delete(key)

    @override
    async def undelete(self, key: str, version: int) -> None:
        async with self._change(key, partial(self._shows, key, version)):
            await self._storage.undelete(key, version)

    @override
    async def destroy(self, key: str, versions: Sequence[int]) -> None:
        async with self._change(key, partial(self._lacks, key, max(versions, default=None))):
            await self._storage.destroy(key, versions)

    @override
    async def purge(self, key: str) -> None:
        async with self._change(key, partial(self._lacks, key)):
            await self._storage.purge(key)

    @asynccontextmanager
    async def _change(self, key: str, still: Callable[[], Awaitable[bool]]) -> AsyncIterator[None]:
        """Guard a block that changes a secret, and report the change with a callback that checks it in storage."""
        await self._guard.require()
        async with self._changing(key):
            yield
        self._guard.wrote(key, still)

    async def _has(self, key: str, version: int) -> bool:
        return (await self._storage.get(key)).version >= version

    async def _lacks(self, key: str, version: int | None = None) -> bool:
        return not await self._shows(key, version)

    async def _shows(self, key: str, version: int | None) -> bool:
        return (await self._storage.get(key, version)).value is not None
