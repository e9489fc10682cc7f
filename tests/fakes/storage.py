"""The Storage port in a dict, with Vault's version semantics. For tests, benchmarks and experiments."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import StaleVersion
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import SecretVersionInfo, VersionedValue
from acme_manager.common.storage.keys import (
    OnRestore,
    build_internal_records_prefix,
    list_record_kinds,
    strip_slashes,
    validate_storage_path,
)

_IMMUTABLE_TYPES = (str, int, float, type(None))


@attrs.define
class _Version:
    info: SecretVersionInfo
    value: Mapping[str, Any] | None


def _copy_value(value: Any) -> Any:
    """Return a deep copy. For JSON values, this function is several times faster than `copy.deepcopy`."""
    if isinstance(value, _IMMUTABLE_TYPES):
        return value
    if type(value) is dict:
        return {key: _copy_value(item) for key, item in value.items()}
    if type(value) is list:
        return [_copy_value(item) for item in value]
    return copy.deepcopy(value)


class MemoryStorage:
    """In-memory storage that, like Vault, retains the newest `kept` versions of each key.

    The next calls raise the errors in `fail_next`, one per call, and have no effect. While `down` is set, every call
    raises that error. For keys in `behind`, `get` hides the newest version until `get_consistent` is called, like a
    lagging standby.
    """

    def __init__(self, clock: Clock, kept: int = 10) -> None:
        self._clock = clock
        self._retained_versions = kept
        self._histories: dict[str, list[_Version]] = {}  # all versions; only the newest are readable
        self.fail_next: list[Exception] = []
        self.down: Exception | None = None
        self.behind: set[str] = set()

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        history = await self._history(key)
        number = version or len(history) - (key in self.behind)  # in Vault, 0 means the newest version
        if not max(1, len(history) - self._retained_versions + 1) <= number <= len(history):
            return VersionedValue(None, 0)
        entry = history[number - 1]
        return VersionedValue(None if entry.info.deleted else _copy_value(entry.value), number)

    async def get_consistent(self, key: str, *, max_age: float = 0.0) -> VersionedValue:
        self.behind.clear()
        return await self.get(key)

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        history = await self._history(key)
        if len(history) != expected:
            self.behind.clear()
            raise StaleVersion(key, expected)
        info = SecretVersionInfo(expected + 1, self._clock.now(), deleted=False, destroyed=False)
        self._histories.setdefault(key, []).append(_Version(info, _copy_value(dict(value))))
        return info.version

    def seed(self, key: str, value: Mapping[str, Any]) -> None:
        """Add a version without waiting or failing, to set up a test."""
        history = self._histories.setdefault(key, [])
        info = SecretVersionInfo(len(history) + 1, self._clock.now(), deleted=False, destroyed=False)
        history.append(_Version(info, _copy_value(dict(value))))

    def list_keys_of_no_kind(self, prefix: str) -> Sequence[str]:
        """Return the keys of the internal records that no `RecordKind` covers."""
        internal_folder = f"{build_internal_records_prefix(prefix)}/"
        known = tuple(f"{kind.build_path(prefix)}/" for kind in list_record_kinds(*OnRestore))
        return [key for key in self._histories if key.startswith(internal_folder) and not f"{key}/".startswith(known)]

    async def delete(self, key: str) -> None:
        for newest in (await self._history(key))[-1:]:
            newest.info = replace(newest.info, deleted=not newest.info.destroyed)

    async def undelete(self, key: str, version: int) -> None:
        for entry in await self._history(key):
            if entry.info.version == version:
                entry.info = replace(entry.info, deleted=False)

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        await self._checkpoint()
        start = strip_slashes(prefix) + "/"
        return sorted(
            key for key in self._histories if key.startswith(start) and not (skip and key.startswith(skip + "/"))
        )

    async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
        history = await self._history(key)
        return [version.info for version in history[: len(history) - (key in self.behind)][-self._retained_versions :]]

    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        for version in await self._history(key):
            if version.info.version in versions:
                version.info = replace(version.info, destroyed=True)
                version.value = None

    async def purge(self, key: str) -> None:
        await self._history(key)
        self._histories.pop(key, None)

    async def _history(self, key: str) -> Sequence[_Version]:
        validate_storage_path(key)
        await self._checkpoint()
        return self._histories.get(key, ())

    async def _checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.fail_next:
            raise self.fail_next.pop(0)
        if self.down is not None:
            raise self.down
