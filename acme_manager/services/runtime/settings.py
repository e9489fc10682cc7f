"""The current configuration, and the API keys that take the place of those in it.

It may be replaced while the node runs, so never keep a part of it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from typing import Protocol

import attrs
import msgspec
import trio
from typing_extensions import override

from acme_manager.config.model import ApiKey, Config
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.times import milliseconds
from acme_manager.errors import Unavailable
from acme_manager.ports import Storage
from acme_manager.storage import keys


class Settings:
    """The settings in use. Read what you need at the moment you need it: all of them change in one step.

    `refused` says what is wrong with the files if they have changed but can't be applied; `postponed` lists the changes
    that require a restart. At most one of the two is not empty. `replaced_keys` are those that storage knows.
    """

    def __init__(self, config: Config) -> None:
        self.refused = self.postponed = ""
        self.replaced_keys: Replaced = {}
        self.go_by(config)

    def go_by(self, config: Config) -> None:
        """Use this configuration from now on."""
        self.config, self.common, self.issuers = config, config.common, config.issuers
        self.vault, self.dns, self.environ = config.vault, config.dns, config.environ

    def issuer_for(self, present: Certificate | None) -> str:
        """Return the issuer where nobody names one: that of the certificate that is there, else the first in the file.

        Who adds another one above it does not mean that everything shall come from that.
        """
        known: tuple[str, ...] = (present.issuer, present.next_issuer) if present else ()  # a moved one keeps the first
        return next(one for one in (*known, *self.issuers) if one in self.issuers)

    def administrators(self, at: datetime) -> tuple[ApiKey, ...]:
        """The API keys that are valid at this time."""
        return valid_keys(self.common.administrators, self.replaced_keys, at)


# A change of the configuration applies as a whole or not at all. First every part of the node prepares for the new one
# while the old one still applies: that may wait, and may fail. Then all parts switch to it in one step, which can do
# neither.


class Reconfigurable(Protocol):
    """Something built from the configuration that can be rebuilt while it is in use."""

    def prepared(self, old: Config, new: Config) -> AbstractAsyncContextManager[Callable[[], None]]:
        """Prepare for `new`, and yield the step that switches to it. Leaving the block without that step undoes all.

        While the block is open, other parts prepare: it holds no lock, and storage answers them as ever.
        Raises an AcmeManagerError that says what is wrong; if it is a ConfigInvalid, with the path of the key.
        """


@attrs.frozen(eq=False, repr=False)
class Follower(Reconfigurable):
    """A part that needs no preparation: it gets the new configuration when all parts switch."""

    go_by: Callable[[Config], None]

    @override
    @asynccontextmanager
    async def prepared(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        yield partial(self.go_by, new)


async def reconfigure(parts: Sequence[Reconfigurable], old: Config, new: Config) -> None:
    """Switch to another configuration. Raises what a part raises; then nothing has changed."""
    async with AsyncExitStack() as stack:
        steps = [await stack.enter_async_context(part.prepared(old, new)) for part in parts]
        for step in steps:
            step()


# Storage says which API keys were replaced. Every node goes by that, whichever of them its own file has.
class Replacement(msgspec.Struct, frozen=True):
    """What took the place of a key, and until when that one goes on (Unix milliseconds). Keys are hashes."""

    new: str
    until: int


Replaced = Mapping[str, Replacement]
"""Replacements by the old key."""


def valid_keys(configured: Sequence[ApiKey], replaced: Replaced, at: datetime) -> tuple[ApiKey, ...]:
    """Return the keys that open the API: of each in the configuration the newest, and what still goes on beside it."""
    if not replaced:
        return tuple(configured)
    found = []
    for key in configured:
        newest = newest_of(key.hash, replaced)
        older = (
            old for old, one in replaced.items() if one.until > milliseconds(at) and newest_of(old, replaced) == newest
        )
        found += [attrs.evolve(key, hash=hash) for hash in (newest, *older)]
    return tuple(found)


def newest_of(hash: str, replaced: Replaced) -> str:
    """Return what a key was replaced by in the end."""
    seen = {hash}
    while hash in replaced and replaced[hash].new not in seen:
        hash = replaced[hash].new
        seen.add(hash)
    return hash


def with_replacement(replaced: Replaced, *, old: str, new: str, until: datetime | None) -> Replaced:
    """Return the replacements with one more; without `until`, the old key ends at once.

    Of a key that is replaced again, only the last one goes on.
    """
    newest = newest_of(old, replaced)
    before = {
        hash: Replacement(new, 0) if newest_of(hash, replaced) == newest else one for hash, one in replaced.items()
    }
    return {**before, newest: Replacement(new, milliseconds(until) if until else 0)}


def ended(replaced: Replaced) -> Replaced:
    """Return the replacements without any key that still goes on."""
    return {old: Replacement(one.new, 0) for old, one in replaced.items()}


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
