"""A fallback CA, and hooks that make a CA fail."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.ports.issuance import IssuerMetadata
from tests.fakes.ca import MemoryCa

SECOND = IssuerMetadata(caa_identities=("second.test",), profiles={"shared": ""}, account="https://second.test/acct/7")


def failing(*errors: AcmeManagerError, at: str = "order") -> Callable[[str], Awaitable[None]]:
    """Return a hook that raises these errors at one step, one after the other, and then succeeds."""
    left = list(errors)

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == at and left:
            raise left.pop(0)

    return before


def second_ca(before: Callable[[str], Awaitable[None]] | None = None, facts: IssuerMetadata = SECOND) -> MemoryCa:
    ca = MemoryCa(before)
    ca.said = facts
    return ca
