"""Storage with the data of the first release."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from acme_manager.common.errors import StorageDenied, StorageUnavailable
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import FixedClock

FIRST_RELEASE = json.loads((Path(__file__).parents[4] / "data" / "pasted-keys.json").read_text())


class CountingStorage(MemoryStorage):
    """Storage that counts calls, fails after the `last` call, and can deny destroying versions."""

    calls, denies = 0, False
    last: int | None = None

    async def _checkpoint(self) -> None:
        if self.calls == self.last:
            raise StorageUnavailable("gone")
        self.calls += 1
        await super()._checkpoint()

    async def destroy_versions(self, key: str, versions: Sequence[int]) -> None:
        if self.denies:
            raise StorageDenied("Vault denies update")
        await super().destroy_versions(key, versions)


async def first_release() -> CountingStorage:
    storage = CountingStorage(FixedClock())
    for key, versions in FIRST_RELEASE["storage"].items():
        for number, value in enumerate(versions):
            await storage.put(key, value, expected=number)
    return storage
