"""Reads and writes the cluster's records in storage: the fence record, the storage identity and the gossip key."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import structlog
import trio

from acme_manager.common.errors import StaleVersion, Unavailable
from acme_manager.common.ports.storage import Storage
from acme_manager.server.ring.election.fence import FenceRecord, fence_from_json, fence_to_json
from acme_manager.server.ring.election.leases import LeaseConfig
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from acme_manager.server.ring.encryption.keys import GeneratedKey, generated_key_from_json, generated_key_to_json
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_from_json, identity_to_json

_log = structlog.get_logger(__name__)

_EXCESSIVE_VERSION_COUNT = 1000  # the leader writes this many versions in 100 minutes
_VERSION_CHECK_TIMEOUT_SECONDS = 1.0
_MAX_READ_AGE_SECONDS = 0.25  # safe: a write needs the exact version, and a takeover takes longer to begin


class FenceRecordStore:
    """Stores the fence record, for which all nodes compete, the identity record and the generated gossip key.

    `location` describes the storage for messages. `token_path` is the path of the API tokens in the same storage.
    `explain_why_not_to_start_empty` returns a message if storage without fence and identity has lost its data.
    `is_quiet` returns True during a quiet period (storage/quiet_period.py). The caller sets timeouts.
    """

    def __init__(
        self,
        storage: Storage,
        key: str,
        identity_key: str,
        gossip_key_path: str,
        location: str = "",
        token_path: str = "",
        explain_why_not_to_start_empty: Callable[[], Awaitable[str]] | None = None,
        *,
        is_quiet: Callable[[], bool] = bool,
    ) -> None:
        self._storage = storage
        self._key = key
        self._is_quiet = is_quiet
        self._identity_key = identity_key
        self._gossip_key_path = gossip_key_path
        self.location = location
        self.token_path = token_path
        self.explain_why_not_to_start_empty = explain_why_not_to_start_empty

    async def read(self) -> tuple[FenceRecord | None, int]:
        """Return the fence record and its version. Raises Unavailable, or ValueError if the record is invalid.

        The read proves that the record was current a moment ago and that storage is writable, because a node that can
        only read must not lead.
        """
        stored = await self._storage.get_consistent(self._key, max_age=_MAX_READ_AGE_SECONDS)
        return (None if stored.value is None else fence_from_json(stored.value)), stored.version

    async def confirm_unchanged(self, fence: FenceRecord, version: int) -> bool:
        """Return True if a read in a quiet period finds exactly this record and version. Raises Unavailable."""
        if not self._is_quiet():
            return False
        stored = await self._storage.get(self._key)
        is_unchanged = stored.version == version and stored.value == fence_to_json(fence)
        return is_unchanged and self._is_quiet()  # storage may have gained a member during the read

    async def write(self, fence: FenceRecord, expected: int) -> FenceWriteOutcome:
        """Replace the fence record if its version is `expected`. Raises Unavailable if the outcome is unknown."""
        outcome = await self._compare_and_set_record(self._key, fence_to_json(fence), expected)
        if outcome is FenceWriteOutcome.OK and (expected + 1) % _EXCESSIVE_VERSION_COUNT == 0:
            with trio.move_on_after(_VERSION_CHECK_TIMEOUT_SECONDS), suppress(Unavailable):
                version_count = len(await self._storage.list_versions(self._key))
                if version_count >= _EXCESSIVE_VERSION_COUNT:  # the cost of a write grows with the number of versions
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

    async def write_identity(self, identity: StorageIdentity, expected: int) -> FenceWriteOutcome:
        """Replace the identity record if its version is `expected`. Raises Unavailable if the outcome is unknown."""
        return await self._compare_and_set_record(self._identity_key, identity_to_json(identity), expected)

    async def create_identity_if_missing(self, identity: StorageIdentity) -> bool:
        """Write the identity record if storage has none. Return True if the record was written."""
        return await self.write_identity(identity, 0) is FenceWriteOutcome.OK

    async def read_gossip_key(self) -> tuple[GeneratedKey | None, int]:
        """Return the generated gossip key and its version. An invalid record counts as missing. Raises Unavailable."""
        stored = await self._storage.get(self._gossip_key_path)
        with suppress(ValueError):
            return generated_key_from_json(stored.value or {}), stored.version
        return None, stored.version

    async def write_gossip_key(self, generated: GeneratedKey, expected: int) -> FenceWriteOutcome:
        """Replace the gossip key if its version is `expected`. Raises Unavailable if the outcome is unknown."""
        return await self._compare_and_set_record(self._gossip_key_path, generated_key_to_json(generated), expected)

    async def detect_active_leader(self, *, is_run_by_server: bool) -> str:
        """Return the name of a leader that keeps writing the fence record, or an empty string.

        Takes several seconds. If this is embedded storage that `is_run_by_server`, the record's holder counts as active
        without a write, because the holder may be in a quiet period.
        """
        stored = await self._storage.get_consistent(self._key)
        if stored.value is None or stored.value.get("vacant"):
            return ""
        if is_run_by_server:
            return str(stored.value.get("holder"))
        await trio.sleep(LeaseConfig().takeover_quiet_period)
        unchanged = (await self._storage.get_consistent(self._key)).version == stored.version
        return "" if unchanged else str(stored.value.get("holder"))

    async def _compare_and_set_record(self, key: str, record: dict[str, Any], expected: int) -> FenceWriteOutcome:
        try:
            await self._storage.put(key, record, expected=expected)
        except StaleVersion:
            return FenceWriteOutcome.STALE
        return FenceWriteOutcome.OK
