"""Builds storage that has an index snapshot."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, FixedClock, Harness, certificate_params, open_harness

IDENTITY, FOLDER = "certificates/.acme-manager/identity", "certificates/.acme-manager/picture"


class Dying(MemoryStorage):
    """Storage whose client dies at a write.

    `left` writes still succeed; `late` says whether the next one is applied.
    """

    def __init__(self) -> None:
        super().__init__(FixedClock())
        self.left, self.late = 10**9, False
        self.read: list[str] = []

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        self.read.append(key)
        return await super().get(key, version)

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        with self.counted() as happens:
            return await super().put(key, value, expected=expected) if happens else 0

    async def delete(self, key: str) -> None:
        with self.counted() as happens:
            if happens:
                await super().delete(key)

    async def purge(self, key: str) -> None:
        with self.counted() as happens:
            if happens:
                await super().purge(key)

    @contextmanager
    def counted(self) -> Iterator[bool]:
        self.left -= 1
        yield self.left >= 0 or (self.left == -1 and self.late)
        if self.left < 0:
            raise StorageUnavailable("its user is dead")


async def identify(storage: MemoryStorage, format: int = formats.NEWEST, id: str = "here") -> None:
    identity = StorageIdentity(id=id, format=format)
    await storage.put(IDENTITY, identity_to_json(identity), expected=(await storage.get(IDENTITY)).version)


@asynccontextmanager
async def leading(storage: MemoryStorage, term: int = 1, **options: Any) -> AsyncIterator[Harness]:
    """A term of a node that has nothing but storage."""
    async with open_harness(storage, load=False, **options) as harness:
        with harness.reconciler.snapshot.track_changes(term):
            await harness.reconciler.take_over_as_leader()
            harness.state.announce_load_complete(harness.cluster.get_latest_stamp())
            yield harness


async def storage_with_snapshot(names: int = 20) -> Dying:
    """Return storage with certificates `n0` and so on, and their index snapshot."""
    storage = Dying()
    await identify(storage)
    async with leading(storage) as harness:
        for number in range(names):
            await harness.certificates.request(ALICE, certificate_params(name=f"n{number}"))
        await harness.reconciler.snapshot.update_if_worthwhile()
    storage.read.clear()
    return storage
