"""Builds storage with given records."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import FixedClock


async def build_storage_with(records: Mapping[str, Any]) -> MemoryStorage:
    storage = MemoryStorage(FixedClock())
    for key, value in records.items():
        await storage.put(key, value, expected=0)
    return storage
