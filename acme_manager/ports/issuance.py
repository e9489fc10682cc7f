"""The interface of a CA, and the values that are exchanged with a CA."""

from __future__ import annotations

import enum
import math
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime
from typing import Protocol

import attrs
import msgspec

from acme_manager.domain.names import Identifier
from acme_manager.domain.order import CaOrder
from acme_manager.ports.challenges import Challenge, Trace


class Step(enum.StrEnum):
    """The steps of an issuance that users can follow, and revocation."""

    ORDERED = "ordered"
    PRESENTED = "challenge presented"
    VALIDATED = "validated"
    FINALIZED = "finalized"
    ISSUED = "issued"
    STORED = "stored"
    REVOKED = "revoked"


@attrs.frozen(kw_only=True)
class OrderRequest:
    """What to order from a CA. `csr` is DER; 0 `days` and empty strings leave the choice to the CA.

    `replaces` is the PEM leaf that the new certificate replaces (RFC 9773 section 5). If the CA does not support this,
    or says that the leaf has already been replaced, the order is placed without it.
    """

    identifiers: tuple[Identifier, ...]
    csr: bytes = attrs.field(repr=False)
    days: int = 0
    not_after: datetime | None = None  # an exact expiry, which `days` approximates; for CAs that can honor it
    profile: str = ""
    replaces: str = attrs.field(default="", repr=False)


class PlacedOrder(msgspec.Struct, frozen=True):
    """What must be stored about an order to resume it, or to clean up after it."""

    url: str
    traces: tuple[Trace, ...] = ()


@attrs.frozen
class IssuedChain:
    """A certificate from a CA: the chain as PEM, leaf first, and the URL from which it can be fetched again."""

    chain: str = attrs.field(repr=False)
    url: str


class RenewalInfo(msgspec.Struct, frozen=True, kw_only=True):
    """When a CA wants a certificate to be renewed (RFC 9773 section 4.2).

    Times are timezone-aware, and `start` is before `end`.
    """

    start: datetime
    end: datetime
    explanation: str = ""  # URL of a page for people; empty if the CA gives none
    ask_again: float  # seconds, clamped to sensible limits


class IssuerFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a CA says about itself in its directory (RFC 8555 section 7.1.1), and our account there."""

    caa_identities: tuple[str, ...] = ()
    profiles: Mapping[str, str] = {}  # name to description; empty if the CA has none
    renewal_info: bool = False  # whether it supports RFC 9773
    account: str = ""  # URL of our account
    private_ca: bool = False  # whether it signs without validating names
    new_ca_since: int = 0  # when the issuer began to use this CA instead of another, in Unix milliseconds


class Trust(msgspec.Struct, frozen=True, kw_only=True):
    """The trust bundle of a private CA, in PEM: its root certificates (`roots`) and its CRLs (`revoked`).

    The CRLs expire after 14 days, so fetch them daily.
    """

    roots: str
    revoked: str  # a list of what was revoked for each of its CAs


class Issuer(Protocol):
    """A CA with our account there, which all nodes share through storage.

    Raises only IssuanceFailed (with the CA's problem document), IssuerRateLimited, IssuerUnavailable and, if the
    account has to be read or written and can't be, StorageUnavailable and StorageDenied. Once the account is known,
    storage is needed only if the CA rejects the account.

    An order takes these steps: `place` or `find`, `challenges`, `answer`, `look` until the names are valid, `finalize`,
    `look` until there is a certificate, `download`. Each can be repeated, by another process too. Those that return an
    order raise IssuanceFailed with the CA's reasons if it can't succeed any more.

    A CA that is busy or away is asked again, but not after `until`, a monotonic time: callers cancel what takes longer,
    and would not learn why.
    """

    @property
    def at_once(self) -> int:
        """How many orders the CA works on at once: up to `max_orders`, as far as it takes them."""

    def slot(self) -> AbstractAsyncContextManager[object]:
        """Wait for a free slot: the CA has `at_once` of them. Orders are placed inside this block.

        Any task may leave it.
        """

    def counted(self) -> AbstractContextManager[None]:
        """Count the order that is carried out in this block, by its outcome."""

    async def place(self, request: OrderRequest, until: float) -> CaOrder:
        """Place an order that no other certificate needs: CAs return a pending one again for the same names."""

    async def find(self, url: str, request: OrderRequest, until: float) -> CaOrder | None:
        """Return an order that an earlier process has placed; None if it is of no use any more."""

    def reserve(self, order: CaOrder) -> AbstractContextManager[None]:
        """Keep an order for one certificate while the block runs, which is until the CA has the CSR."""

    def is_awaited(self, order: CaOrder) -> bool:
        """Return whether another certificate waits for a reserved order."""

    async def challenges(self, order: CaOrder, request: OrderRequest, type: str, until: float) -> Sequence[Challenge]:
        """Return what is still to be proved, by challenges of that type. Raises OrderLost if that is impossible."""

    async def answer(self, order: CaOrder, challenges: Sequence[Challenge], until: float) -> CaOrder:
        """Tell the CA that these are in place, again and again while it has looked in vain."""

    async def look(self, order: CaOrder, until: float) -> CaOrder:
        """Ask how far an order is."""

    async def finalize(self, order: CaOrder, request: OrderRequest, until: float) -> CaOrder:
        """Send the CSR: a second time only if the CA has evidently not accepted it.

        A private CA raises InvalidRequest for a CSR with other identities, and CertificateRejected.
        """

    async def download(self, order: CaOrder, request: OrderRequest, until: float) -> IssuedChain:
        """Fetch the certificate, which has passed domain/validation.py. Raises OrderLost if it does not pass."""

    async def give_up(self, challenges: Sequence[Challenge]) -> None:
        """Tell the CA that nobody will prove these. Raises no errors of the CA."""

    async def check(self, until: float = math.inf) -> None:
        """Check that the CA responds and accepts our account; create the account if there is none yet.

        Raises DirectoryUnavailable if the CA could not even be asked about the account.
        """

    async def read_account(self) -> None:
        """Check that the stored account, if any, can be read. Does not contact the CA."""

    async def revoke(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", until: float = math.inf
    ) -> bool:
        """Revoke a PEM leaf, and return whether it was valid until then: not if it had been revoked, or has expired.

        The request is signed with the account's key, or with the certificate's own if `private_key` (PEM) is given (RFC
        8555 section 7.6). `reason` is a code from RFC 5280 section 5.3.1.
        """

    async def renewal_info(self, certificate_id: str, until: float = math.inf) -> RenewalInfo | None:
        """Ask when to renew the certificate with an identifier as in RFC 9773 section 4.1.

        Returns None if the CA offers no renewal information, or none for that certificate.
        """

    async def facts(self, until: float = math.inf) -> IssuerFacts:
        """Return what the CA says about itself; create the account if there is none yet."""

    async def trust(self) -> Trust | None:
        """Return what others need to judge its certificates; None for a CA that says so elsewhere."""
