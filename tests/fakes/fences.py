"""In-memory fence, storage identity and gossip key records, for clusters within one process."""

from __future__ import annotations

import trio

from acme_manager.common.errors import StorageUnavailable
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from acme_manager.server.ring.encryption.keys import GeneratedKey
from acme_manager.server.ring.storage_guard.identity import StorageIdentity


class MemoryFence:
    """The records in memory, shared by the nodes of one process. `away` makes them unavailable; `delay` is in seconds.

    `history` has every fence record that was written.
    """

    def __init__(self, delay: float = 0.0, place: str = "memory") -> None:
        self.delay = delay
        self.location = place
        self.token_path = "tokens"
        self.explain_why_not_to_start_empty = None
        self.away = False
        self.fence: FenceRecord | None = None
        self.version = 0
        self.identity: StorageIdentity | None = None
        self.identity_version = 0
        self.gossip_key: GeneratedKey | None = None
        self.gossip_key_version = 0
        self.history: list[FenceRecord] = []

    async def read(self) -> tuple[FenceRecord | None, int]:
        await self._pass()
        return self.fence, self.version

    async def confirm_unchanged(self, fence: FenceRecord, version: int) -> bool:
        return False  # like an external Vault, which has no quiet periods

    async def write(self, fence: FenceRecord, expected: int) -> FenceWriteOutcome:
        await self._pass()
        if expected != self.version:
            return FenceWriteOutcome.STALE
        self.fence, self.version = fence, self.version + 1
        self.history.append(fence)
        return FenceWriteOutcome.OK

    async def read_identity(self) -> tuple[StorageIdentity | None, int]:
        await self._pass()
        return self.identity, self.identity_version

    async def write_identity(self, identity: StorageIdentity, expected: int) -> FenceWriteOutcome:
        await self._pass()
        if expected != self.identity_version:
            return FenceWriteOutcome.STALE
        self.identity, self.identity_version = identity, self.identity_version + 1
        return FenceWriteOutcome.OK

    async def read_gossip_key(self) -> tuple[GeneratedKey | None, int]:
        await self._pass()
        return self.gossip_key, self.gossip_key_version

    async def write_gossip_key(self, generated: GeneratedKey, expected: int) -> FenceWriteOutcome:
        await self._pass()
        if expected != self.gossip_key_version:
            return FenceWriteOutcome.STALE
        self.gossip_key = generated
        self.gossip_key_version += 1
        return FenceWriteOutcome.OK

    async def _pass(self) -> None:
        await trio.sleep(self.delay)
        if self.away:
            raise StorageUnavailable("the fence record is unavailable")
