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
from typing_extensions import override

from acme_manager.config.key_rotation import Replaced, valid_keys
from acme_manager.config.model import ApiKey, Config
from acme_manager.domain.certificate import Certificate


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
