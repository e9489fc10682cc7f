"""The interfaces of ACME challenge solvers and DNS providers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import attrs

from acme_manager.common.errors import AcmeProblemDocument
from acme_manager.domain.certificates.names import Identifier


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
    url: str = ""  # URL at which the CA is asked to validate the challenge
    authorization: str = ""  # URL of the authorization that the challenge completes
    answered: bool = False  # validation was requested, and is in progress
    problem: AcmeProblemDocument | None = None  # the error of the CA's last failed validation attempt


ChallengeRecord = Mapping[str, str]
"""A storable description of a presented challenge, sufficient to remove the challenge after a crash."""


class ChallengeSolver(Protocol):
    """Presents challenges of one type, and removes them again."""

    @property
    def type(self) -> str:
        """The challenge type that this solver handles, such as `dns-01` or `http-01`."""

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Return the records that `present` will create, without presenting anything. Raises ChallengeFailed."""

    def present(self, records: Sequence[ChallengeRecord]) -> AbstractAsyncContextManager[Sequence[ChallengeRecord]]:
        """Present challenges and wait until the CA can see them. They are always removed when the block ends.

        Yields the records that don't fit yet: present these once the CA has validated the others. Raises
        ChallengeFailed on entry. A failed removal is logged and counted, not raised.
        """

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Remove challenges that an earlier process may have left behind. Raises ChallengeFailed."""


class DnsProvider(Protocol):
    """Writes TXT records. Both methods are idempotent and leave other values of the same name alone.

    `name` is absolute, without the final dot. Raises DnsFailed.
    """

    async def put_txt(self, name: str, value: str) -> None:
        """Add a TXT value to a name."""

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove a value. A missing value is not an error."""
