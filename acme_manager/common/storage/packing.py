"""Packs large records on write."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from typing_extensions import override

from acme_manager.common.ports.storage import SecretVersionInfo, Storage, VersionedValue
from acme_manager.common.storage.vault import VaultStorage


class PackingStorage(Storage):
    """A view of Vault that writes records with many strings in packed form, because OpenBao limits their number."""

    def __init__(self, vault: VaultStorage) -> None:
        self._vault = vault

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        return await self._vault.put(key, value, expected=expected, may_pack=True)

    @override
    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        return await self._vault.get(key, version)

    @override
    async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
        return await self._vault.get_consistent(key, max_age=max_age)

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        return await self._vault.list(prefix, skip=skip)

    @override
    async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
        return await self._vault.list_versions(key)

    @override
    async def delete(self, key: str) -> None:
        await self._vault.delete(key)

    @override
    async def undelete(self, key: str, version: int) -> None:
        await self._vault.undelete(key, version)

    @override
    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        await self._vault.destroy_versions(key, versions)

    @override
    async def purge(self, key: str) -> None:
        await self._vault.purge(key)
