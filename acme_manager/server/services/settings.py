"""The current configuration, and the protocol for reloading it.

It may be replaced while the node runs, so never keep a part of it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from datetime import datetime
from functools import partial
from typing import Protocol

import attrs
import trio
from typing_extensions import override

from acme_manager.common.config.api_key_rotation import ApiKeyReplacements, list_valid_api_keys
from acme_manager.common.config.model import ApiKey, Config
from acme_manager.common.config.stored_entries import StoredEntries
from acme_manager.domain.certificates.certificate import Certificate


class Settings:
    """Holds the current configuration. Read each value when it is needed, because a reload replaces all at once.

    `reload_error` says why changed files can't be applied; `pending_restart` lists the changes that require a restart.
    At most one of the two is set. `replaced_keys` are the replaced API keys recorded in storage.

    `config` includes the `stored_entries` that are in use. Files and storage change independently, so hold
    `reconfiguration_lock` from deriving a new configuration until it is applied.
    """

    def __init__(self, config: Config) -> None:
        self.reload_error = self.pending_restart = ""
        self.replaced_keys: ApiKeyReplacements = {}
        self.stored_entries = StoredEntries()
        self.reconfiguration_lock = trio.Lock()
        self.apply_config(config)

    def apply_config(self, config: Config) -> None:
        """Use this configuration from now on."""
        self.config = config
        self.common = config.common
        self.issuers = config.issuers
        self.vault = config.vault
        self.dns = config.dns
        self.environ = config.environ

    @property
    def chosen_default_issuer(self) -> str:
        """The issuer that an administrator has chosen for new requests; empty if there is none."""
        name = self.stored_entries.default_issuer
        return name if name in self.issuers and not self.common.issuers_from_file_only else ""

    def get_default_key_type(self, issuer: str) -> str:
        """Return an issuer's key type for new certificates; empty if the issuer sets none, or is not configured."""
        config = self.issuers.get(issuer)
        return config.default_key_type if config else ""

    def default_issuer_for(self, existing: Certificate | None) -> str:
        """Return the issuer of the existing certificate, or else the chosen default issuer, or else the first issuer.

        Adding an issuer at the top of the file must not move existing certificates to that issuer. The result is empty
        if the server has no issuer.
        """
        # A moved certificate keeps its CA.
        preferred_issuers: tuple[str, ...] = (existing.issuer, existing.next_issuer) if existing else ()
        candidates = (*preferred_issuers, self.chosen_default_issuer, *self.issuers)
        return next((issuer for issuer in candidates if issuer in self.issuers), "")

    def valid_api_keys(self, at: datetime) -> tuple[ApiKey, ...]:
        """The API keys that are valid at this time."""
        return list_valid_api_keys(self.common.administrators, self.replaced_keys, at)


# A change of the configuration applies as a whole or not at all. First every part of the node prepares for the new one
# while the old one still applies: that may wait, and may fail. Then all parts switch to it in one step, which can do
# neither.


class Reconfigurable(Protocol):
    """Something built from the configuration that can be rebuilt while it is in use."""

    def prepare_reconfiguration(self, old: Config, new: Config) -> AbstractAsyncContextManager[Callable[[], None]]:
        """Prepare for `new`, and yield the step that switches to it. Leaving the block without that step undoes all.

        While the block is open, other parts prepare: it holds no lock, and storage answers them as ever.
        Raises an AcmeManagerError that says what is wrong; if it is a ConfigInvalid, with the path of the key.
        """


@attrs.frozen(eq=False, repr=False)
class ConfigSubscriber(Reconfigurable):
    """A part that needs no preparation: it gets the new configuration when all parts switch."""

    apply_config: Callable[[Config], None]

    @override
    @asynccontextmanager
    async def prepare_reconfiguration(self, _old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        yield partial(self.apply_config, new)


@asynccontextmanager
async def prepare_parts(parts: Sequence[Reconfigurable], old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
    """Prepare all parts for a new configuration, and yield the step that switches all parts."""
    async with AsyncExitStack() as stack:
        steps = [await stack.enter_async_context(part.prepare_reconfiguration(old, new)) for part in parts]

        def switch() -> None:
            for step in steps:
                step()

        yield switch


async def reconfigure(parts: Sequence[Reconfigurable], old: Config, new: Config) -> None:
    """Switch all parts to a new configuration. If a part raises an error, nothing has changed."""
    async with prepare_parts(parts, old, new) as switch:
        switch()
