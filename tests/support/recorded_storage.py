"""Converts between in-memory storage and the `storage` of a recording in tests/data."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from acme_manager.common.ports.clock import Clock
from tests.fakes.storage import MemoryStorage

RecordedVersions = Mapping[str, Sequence[Mapping[str, Any]]]


async def dump_storage(storage: MemoryStorage) -> RecordedVersions:
    """Return the versions of each path. An internal record has only its last version."""
    recorded = {}
    for path in (*await storage.list("certificates"), *await storage.list("tokens")):
        versions = storage._histories[path]  # `get` hides the value of a deleted version
        if "/.acme-manager/" in path:
            versions = versions[-1:]
        recorded[path] = [{"deleted": version.info.deleted, "value": version.value} for version in versions]
    return recorded


async def load_storage(recorded: RecordedVersions, clock: Clock) -> MemoryStorage:
    """Return new storage with the recorded versions."""
    storage = MemoryStorage(clock)
    for path, versions in recorded.items():
        for version in versions:
            storage.seed(path, version["value"])
            if version["deleted"]:
                await storage.delete(path)
    return storage
