"""A Storage wrapper that verifies the storage identity before each operation, and reports changes to the cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from typing import Any

from typing_extensions import override

from acme_manager.common.ports.cluster import StorageGuard
from acme_manager.common.ports.storage import SecretVersionInfo, Storage, VersionedValue


class GuardedStorage(Storage):
    """Wraps storage so that every operation raises WrongStorage unless it is the cluster's own storage.

    `change_context` returns the context manager that is entered around a change of the secret at a path.
    """

    def __init__(
        self,
        storage: Storage,
        guard: StorageGuard,
        change_context: Callable[[str], AbstractAsyncContextManager[None]] = lambda _path: nullcontext(),
    ) -> None:
        self._storage = storage
        self._guard = guard
        self._change_context = change_context

    @override
    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        await self._guard.require_usable()
        return await self._storage.get(key, version)

    @override
    async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
        await self._guard.require_usable()
        return await self._storage.get_consistent(key, max_age=max_age)

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        await self._guard.require_usable()
        return await self._storage.list(prefix, skip=skip)

    @override
    async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
        await self._guard.require_usable()
        return await self._storage.list_versions(key)

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        async with self._guard_and_report_change(key, partial(self._has_reached_version, key, expected + 1)):
            return await self._storage.put(key, value, expected=expected)

    @override
    async def delete(self, key: str) -> None:
        async with self._guard_and_report_change(key, partial(self._is_value_absent, key)):
            await self._storage.delete(key)

    @override
    async def undelete(self, key: str, version: int) -> None:
        async with self._guard_and_report_change(key, partial(self._is_value_readable, key, version)):
            await self._storage.undelete(key, version)

    @override
    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        if not versions:
            return  # nothing changes, so there is no change to report
        async with self._guard_and_report_change(key, partial(self._is_value_absent, key, max(versions))):
            await self._storage.destroy_versions(key, versions)

    @override
    async def purge(self, key: str) -> None:
        async with self._guard_and_report_change(key, partial(self._is_value_absent, key)):
            await self._storage.purge(key)

    @asynccontextmanager
    async def _guard_and_report_change(
        self, key: str, is_change_present: Callable[[], Awaitable[bool]]
    ) -> AsyncIterator[None]:
        """Guard a block that changes a secret, and report the change with a callback that checks it in storage."""
        await self._guard.require_usable()
        async with self._change_context(key):
            yield
        self._guard.record_write(key, is_change_present)

    async def _has_reached_version(self, key: str, version: int) -> bool:
        return (await self._storage.get(key)).version >= version

    async def _is_value_absent(self, key: str, version: int | None = None) -> bool:
        return not await self._is_value_readable(key, version)

    async def _is_value_readable(self, key: str, version: int | None) -> bool:
        return (await self._storage.get(key, version)).value is not None
