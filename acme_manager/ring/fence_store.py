"""The ring's two records in the storage backend."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import structlog
import trio

from acme_manager.errors import StaleVersion, Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.ring.election.fence import Fence, fence_from_json, fence_to_json
from acme_manager.ring.election.leases import LeaseConfig
from acme_manager.ring.election.messages import Written
from acme_manager.ring.storage_guard.identity import StorageIdentity, identity_from_json, identity_to_json

_log = structlog.get_logger(__name__)

_MANY = 1000  # versions; the leader writes as many in 100 minutes
_PATIENCE = 1.0  # seconds
_RECENT = 0.25  # seconds; whoever writes next needs the exact version, and whoever takes over needs longer to begin


class StoredFence:
    """The fence record, for which all nodes compete, and the identity record: two keys of the Storage port.

    `place` tells people where they are, `tokens` is the path of the API tokens in the same storage. The caller sets
    timeouts.
    """

    def __init__(self, storage: Storage, key: str, identity_key: str, place: str = "", tokens: str = "") -> None:
        self._storage, self._key, self._identity_key = storage, key, identity_key
        self.place, self.tokens = place, tokens

    async def read(self) -> tuple[Fence | None, int]:
        """Return the record and its version. Raises Unavailable, or ValueError if the record is invalid.

        It was the newest one a moment ago, and storage can be written: a node that can only read must not lead.
        """
        found = await self._storage.get_current(self._key, recent=_RECENT)
        return (None if found.value is None else fence_from_json(found.value)), found.version

    async def write(self, fence: Fence, expected: int) -> Written:
        """Replace the record if its version is the expected one. Raises Unavailable if the outcome is unknown."""
        outcome = await self._write(self._key, fence_to_json(fence), expected)
        if outcome is Written.OK and (expected + 1) % _MANY == 0:
            with trio.move_on_after(_PATIENCE), suppress(Unavailable):
                kept = len(await self._storage.versions(self._key))
                if kept >= _MANY:  # each write costs as much as there are
                    told = (
                        "Vault keeps too many versions of each secret, which slows down writes; lower max_versions "
                        "of the KV engine"
                    )
                    _log.warning(told, key=self._key, kept=kept)
        return outcome

    async def read_identity(self) -> tuple[StorageIdentity | None, int]:
        """Like `read`, for the identity record."""
        found = await self._storage.get(self._identity_key)
        return (None if found.value is None else identity_from_json(found.value)), found.version

    async def write_identity(self, identity: StorageIdentity, expected: int) -> Written:
        """Like `write`, for the identity record."""
        return await self._write(self._identity_key, identity_to_json(identity), expected)

    async def claim(self, identity: StorageIdentity) -> bool:
        """Write the identity of storage that has none. Return whether that was so."""
        return await self.write_identity(identity, 0) is Written.OK

    async def leader(self) -> str:
        """Return who leads a cluster with this storage, if anybody does: that writes the fence record all the time."""
        found = await self._storage.get_current(self._key)
        if found.value is None or found.value.get("vacant"):
            return ""
        await trio.sleep(LeaseConfig().quiet)
        unchanged = (await self._storage.get_current(self._key)).version == found.version
        return "" if unchanged else str(found.value.get("holder"))

    async def _write(self, key: str, record: dict[str, Any], expected: int) -> Written:
        try:
            await self._storage.put(key, record, expected=expected)
        except StaleVersion:
            return Written.STALE
        return Written.OK
