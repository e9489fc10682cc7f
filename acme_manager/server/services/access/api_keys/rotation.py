"""Stores the rotations of API keys, and applies them on each node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import attrs
import msgspec
import trio
from typing_extensions import override

from acme_manager.common.config.api_key_rotation import ApiKeyReplacement, ApiKeyReplacements, merge_key_replacements
from acme_manager.common.config.model import Config
from acme_manager.common.errors import Conflict, Unavailable
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.settings import Reconfigurable, Settings

DEFAULT_API_KEY_PURPOSE = "common.api_key_hash"  # the purpose of a key that has none
_STORAGE_TIMEOUT_SECONDS = 5.0  # while a configuration waits to be applied


class ApiKeyRotations(msgspec.Struct, frozen=True):
    """The replacements of API keys, by the hash of the old key."""

    keys: dict[str, ApiKeyReplacement] = {}


API_KEY_ROTATIONS = Declaration[ApiKeyRotations](
    kind=keys.REPLACED_API_KEYS,
    title="Rotations of admin API keys",
    entry_type=ApiKeyRotations,
    layout=RecordPerKey(None),
    sharing=None,
    retention=Retention("Forever, because a configuration file may still have the old key"),
    references=STANDALONE,
    merge=lambda stored, other: ApiKeyRotations(dict(merge_key_replacements(stored.keys, other.keys))),
)


class ApiKeyRotationStore:
    """The stored API key rotations, which the command `api-key` writes without a leader.

    Methods raise StorageUnavailable, StorageDenied, and Conflict if the record is damaged.
    """

    def __init__(self, storage: Storage, certificate_prefix: str) -> None:
        self._stored = OfflineCollection(API_KEY_ROTATIONS, storage, certificate_prefix)

    async def read_rotations(self) -> ApiKeyReplacements:
        """Return the rotations."""
        rotations = await self._stored.read("")
        return rotations.keys if rotations else {}

    async def update_rotations(self, transform: Callable[[ApiKeyReplacements], ApiKeyReplacements]) -> None:
        """Apply a function to the stored rotations. Also raises StaleVersion."""
        await self._stored.edit("", lambda stored: ApiKeyRotations(dict(transform(stored.keys if stored else {}))))


@attrs.frozen(eq=False, repr=False)
class ApiKeyRotationLoader(Reconfigurable):
    """Applies the stored API key rotations on this node.

    A rotation that the node has read stays in effect, even if storage is unavailable or restored from a snapshot.
    """

    store: ApiKeyRotationStore  # readable before the node has joined its cluster, unlike the collection
    rotations: Collection[ApiKeyRotations]
    settings: Settings

    async def refresh_rotations(self) -> None:
        """Apply the stored rotations to the settings. Raises Conflict if the record is damaged."""
        with suppress(Unavailable):
            stored = await self.store.read_rotations()
            rotations = self.rotations.remember_fact("", ApiKeyRotations(dict(stored)) if stored else None)
            self.settings.replaced_keys = rotations.keys if rotations else {}

    async def preload_rotations(self) -> None:
        """Read the rotations before a configuration file is applied.

        Otherwise the file alone would decide which keys are valid until the next refresh.
        """
        # Each periodic refresh raises the Conflict again.
        with (
            trio.move_on_after(_STORAGE_TIMEOUT_SECONDS),
            suppress(Conflict),
        ):
            await self.refresh_rotations()

    @override
    @asynccontextmanager
    async def prepare_reconfiguration(self, _old: Config, _new: Config) -> AsyncIterator[Callable[[], None]]:
        await self.preload_rotations()
        yield lambda: None
