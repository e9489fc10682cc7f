"""Stores the rotations of API keys, and applies them on each node."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import attrs
import msgspec
import trio
from typing_extensions import override

from acme_manager.config.key_rotation import Replaced, Replacement
from acme_manager.config.model import Config
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.errors import Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.services.settings import Reconfigurable, Settings
from acme_manager.storage import keys

NAMELESS = "common.api_key_hash"  # the purpose of a key that has none
_PATIENCE = 5.0  # seconds for storage while a configuration waits to be applied


@attrs.frozen(eq=False, repr=False)
class ReplacedKeys:
    """The record, which the command `api-key` writes. `prefix` is that of certificates."""

    storage: Storage
    prefix: str

    async def read(self) -> tuple[Replaced, int]:
        """Return the replacements, and the version of the record.

        Raises StorageUnavailable, StorageDenied, and ValueError if somebody has damaged it.
        """
        found = await self.storage.get(keys.REPLACED_API_KEYS.at(self.prefix))
        return msgspec.convert((found.value or {}).get("keys", {}), dict[str, Replacement]), found.version

    async def change(self, change: Callable[[Replaced], Replaced]) -> None:
        """Change the replacements. Raises what `read` raises, and StaleVersion."""
        replaced, version = await self.read()
        record = {"owner": RECORD_OWNER, "keys": msgspec.to_builtins(change(replaced))}
        await self.storage.put(keys.REPLACED_API_KEYS.at(self.prefix), record, expected=version)


@attrs.frozen(eq=False, repr=False)
class KnownReplacements(Reconfigurable):
    """Has a node go by the record. While storage is unavailable, it goes by what it knows."""

    record: ReplacedKeys
    settings: Settings

    async def follow(self) -> None:
        """Read the record. Raises ValueError."""
        with suppress(Unavailable):
            self.settings.replaced_keys, _ = await self.record.read()

    async def learn(self) -> None:
        """Read the record before a file applies: until the next run, that alone would say which keys are valid."""
        with trio.move_on_after(_PATIENCE), suppress(ValueError):  # which `follow` raises again on each run
            await self.follow()

    @override
    @asynccontextmanager
    async def prepared(self, _old: Config, _new: Config) -> AsyncIterator[Callable[[], None]]:
        await self.learn()
        yield lambda: None
