"""Reads and writes the cluster's two records in storage: the fence record and the storage identity."""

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

_MANY = 1000  # the leader writes this many versions in 100 minutes
_PATIENCE = 1.0
_RECENT = 0.25  # safe: a write needs the exact version, and a takeover takes longer to begin


class StoredFence:
    """Stores the fence record, for which all nodes compete, and the identity record, under two keys of a Storage.

    `location` describes the storage for messages. `token_path` is the path of the API tokens in the same storage. The
    caller sets timeouts.
    """

    def __init__(self, storage: Storage, key: str, identity_key: str, place: str = "", tokens: str = "") -> None:
        self._storage = storage
        self._key = key
        self._identity_key = identity_key
        self.place = place
        self.tokens = tokens

    async def read(self) -> tuple[Fence | None, int]:
        """Return the fence record and its version. Raises Unavailable, or ValueError if the record is invalid.

        The read proves that the record was current a moment ago and that storage is writable, because a node that can
        only read must not lead.
        """
        stored = await self._storage.get_current(self._key, recent=_RECENT)
        return (None if stored.value is None else fence_from_json(stored.value)), stored.version

    async def write(self, fence: Fence, expected: int) -> Written:
        """Replace the fence record if its version is `expected`. Raises Unavailable if the outcome is unknown."""
        outcome = await self._write(self._key, fence_to_json(fence), expected)
        if outcome is Written.OK and (expected + 1) % _MANY == 0:
            with trio.move_on_after(_PATIENCE), suppress(Unavailable):
                version_count = len(await self._storage.versions(self._key))
                if version_count >= _MANY:  # the cost of a write grows with the number of versions
                    message = (
                        "Vault keeps too many versions of each secret, which slows down writes; lower max_versions "
                        "of the KV engine"
                    )
                    _log.warning(message, key=self._key, kept=version_count)
        return outcome

    async def read_identity(self) -> tuple[StorageIdentity | None, int]:
        """Return the identity record and its version. Raises Unavailable, or ValueError if the record is invalid."""
        stored = await self._storage.get(self._identity_key)
        return (None if stored.value is None else identity_from_json(stored.value)), stored.version

    async def write_identity(self, identity: StorageIdentity, expected: int) -> Written:
        """Replace the identity record if its version is `expected`. Raises Unavailable if the outcome is unknown."""
        return await self._write(self._identity_key, identity_to_json(identity), expected)

    async def claim(self, identity: StorageIdentity) -> bool:
        """Write the identity record if storage has none. Return True if the record was written."""
        return await self.write_identity(identity, 0) is Written.OK

    async def leader(self) -> str:
        """Return the name of a leader that keeps writing the fence record, or an empty string.

        Takes several seconds.
        """
        stored = await self._storage.get_current(self._key)
        if stored.value is None or stored.value.get("vacant"):
            return ""
        await trio.sleep(LeaseConfig().quiet)
        unchanged = (await self._storage.get_current(self._key)).version == stored.version
        return "" if unchanged else str(stored.value.get("holder"))

    async def _write(self, key: str, record: dict[str, Any], expected: int) -> Written:
        try:
            await self._storage.put(key, record, expected=expected)
        except StaleVersion:
            return Written.STALE
        return Written.OK
