"""The view of storage through which services read certificates and tokens in their current shape."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from typing_extensions import override

from acme_manager.common.ports.storage import SecretVersionInfo, Storage, VersionedValue
from acme_manager.common.storage import keys
from acme_manager.server.storage_upgrade.records.certificates import convert_certificate_secret
from acme_manager.server.storage_upgrade.records.tokens import convert_token


class ConvertingStorage(Storage):
    """Converts every version of a certificate or token that is read. Other records, and all writes, pass unchanged."""

    def __init__(self, storage: Storage, certificate_prefix: str, token_prefix: str) -> None:
        self._storage = storage
        self._certificate_prefix = certificate_prefix
        self._token_prefix = token_prefix

    @override
    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        return self._convert(key, await self._storage.get(key, version))

    @override
    async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
        return self._convert(key, await self._storage.get_consistent(key, max_age=max_age))

    @override
    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        return await self._storage.put(key, value, expected=expected)

    @override
    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        return await self._storage.list(prefix, skip=skip)

    @override
    async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
        return await self._storage.list_versions(key)

    @override
    async def delete(self, key: str) -> None:
        await self._storage.delete(key)

    @override
    async def undelete(self, key: str, version: int) -> None:
        await self._storage.undelete(key, version)

    @override
    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        await self._storage.destroy_versions(key, versions)

    @override
    async def purge(self, key: str) -> None:
        await self._storage.purge(key)

    def _convert(self, path: str, stored: VersionedValue) -> VersionedValue:
        record = stored.value or {}
        if record.get("cert") and self._is_certificate_path(path):  # an agent's key backup has no `cert`
            return VersionedValue(convert_certificate_secret(record), stored.version)
        if record.get("tokenHash") and keys.parse_token_path(self._token_prefix, path):
            return VersionedValue(convert_token(record), stored.version)
        return stored

    def _is_certificate_path(self, path: str) -> bool:
        prefix = self._certificate_prefix
        return bool(keys.parse_certificate_path(prefix, path) or keys.parse_legacy_named_certificate_path(prefix, path))
