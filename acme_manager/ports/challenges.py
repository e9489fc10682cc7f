"""The interfaces of ACME challenge solvers and DNS providers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import attrs

from acme_manager.domain.names import Identifier
from acme_manager.errors import Problem


@attrs.frozen
class Challenge:
    """A challenge set by a CA (RFC 8555 section 8). `identifier` does not include a wildcard."""

    identifier: Identifier
    type: str  # "dns-01", "http-01" and others
    token: str
    key_authorization: str = attrs.field(repr=False)
    account: str = ""  # URL of our account
    wildcard: bool = False  # whether it must also prove the names one label below
    issuers: tuple[str, ...] = ()  # the names that identify the CA in DNS; dns-persist-01 only
    url: str = ""  # where the CA is told that it is in place
    authorization: str = ""  # URL of the authorization that it is to complete
    answered: bool = False  # the CA has been told, and is validating
    problem: Problem | None = None  # what the CA has looked for in vain


Trace = Mapping[str, str]
"""What a presented challenge leaves behind, as text that can be stored: enough to remove it after a crash."""


class Solver(Protocol):
    """Presents challenges of one type, and removes them again."""

    @property
    def type(self) -> str:
        """The challenge type that it solves: `dns-01`, `http-01`."""

    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Return what `presented` will leave behind, without presenting anything yet. Raises ChallengeFailed."""

    def presented(self, traces: Sequence[Trace]) -> AbstractAsyncContextManager[Sequence[Trace]]:
        """Present challenges and wait until the CA can see them; always remove them when the block ends.

        Yields the traces of those for which there is no room yet: present them once the CA has validated the others.
        Raises ChallengeFailed on entry. A failed removal is logged and counted, not raised.
        """

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Remove what an earlier process may have left behind, if anything. Raises ChallengeFailed."""


class DnsProvider(Protocol):
    """Writes TXT records. Both methods are idempotent and leave other values of the same name alone.

    `name` is absolute, without the final dot. Raises DnsFailed.
    """

    async def put_txt(self, name: str, value: str) -> None:
        """Add a value."""

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove a value. A missing value is not an error."""
