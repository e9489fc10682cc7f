"""Stores the rotations of API keys, and applies them on each node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import attrs
import msgspec
import trio
from typing_extensions import override

from acme_manager.config.api_key_rotation import ApiKeyReplacement, ApiKeyReplacements
from acme_manager.config.model import Config
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.errors import Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.services.settings import Reconfigurable, Settings
from acme_manager.storage import keys

DEFAULT_API_KEY_PURPOSE = "common.api_key_hash"  # the purpose of a key that has none
_STORAGE_TIMEOUT_SECONDS = 5.0  # while a configuration waits to be applied


@attrs.frozen(eq=False, repr=False)
class ApiKeyRotationStore:
    """The stored record of API key rotations, which the command `api-key` writes.

    `prefix` is the storage prefix of certificates.
    """

    storage: Storage
    prefix: str

    async def read_rotations(self) -> tuple[ApiKeyReplacements, int]:
        """Return the rotations and the version of their record.

        Raises StorageUnavailable, StorageDenied, and ValueError if the record is damaged.
        """
        stored = await self.storage.get(keys.REPLACED_API_KEYS.build_path(self.prefix))
        return msgspec.convert((stored.value or {}).get("keys", {}), dict[str, ApiKeyReplacement]), stored.version

    async def update_rotations(self, transform: Callable[[ApiKeyReplacements], ApiKeyReplacements]) -> None:
        """Apply a function to the stored rotations. Raises StaleVersion and the errors of `read_rotations`."""
        rotations, version = await self.read_rotations()
        record = {"owner": RECORD_OWNER, "keys": msgspec.to_builtins(transform(rotations))}
        await self.storage.put(keys.REPLACED_API_KEYS.build_path(self.prefix), record, expected=version)


@attrs.frozen(eq=False, repr=False)
class ApiKeyRotationLoader(Reconfigurable):
    """Applies the stored API key rotations on this node.

    While storage is unavailable, the rotations that were last read stay in effect.
    """

    store: ApiKeyRotationStore
    settings: Settings

    async def refresh_rotations(self) -> None:
        """Copy the stored rotations into the settings. Raises ValueError if the record is damaged."""
        with suppress(Unavailable):
            self.settings.replaced_keys, _ = await self.store.read_rotations()

    async def preload_rotations(self) -> None:
        """Read the rotations before a configuration file is applied.

        Otherwise the file alone would decide which keys are valid until the next refresh.
        """
        # Each periodic refresh raises the ValueError again.
        with (
            trio.move_on_after(_STORAGE_TIMEOUT_SECONDS),
            suppress(ValueError),
        ):
            await self.refresh_rotations()

    @override
    @asynccontextmanager
    async def prepare_reconfiguration(self, _old: Config, _new: Config) -> AsyncIterator[Callable[[], None]]:
        await self.preload_rotations()
        yield lambda: None
