"""Sample storage for the cleanup."""

from __future__ import annotations

from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.cleanup.harness import WEB, put
from tests.unit.server.services.harness import MovableClock


async def build_sample_storage(*values: dict[str, object], key: str = WEB) -> MemoryStorage:
    storage = MemoryStorage(MovableClock())
    await put(storage, key, *values)
    return storage
