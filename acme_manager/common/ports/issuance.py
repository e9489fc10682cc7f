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

from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS, TrustStore
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.orders.order import CaOrder
from acme_manager.domain.private_ca.retired_root import RetiredRoot


class IssuanceStep(enum.StrEnum):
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
    """The stored data that is needed to resume an order, or to clean up after it."""

    url: str
    traces: tuple[ChallengeRecord, ...] = ()


@attrs.frozen
class IssuedChain:
    """A certificate from a CA: the chain as PEM, leaf first, and the URL from which it can be fetched again.

    The other fields are what the issuer knows about the CA's roots, for the version check.
    """

    chain: str = attrs.field(repr=False)
    url: str
    omitted_root: str = attrs.field(default="", repr=False)  # PEM; services don't send the root
    trust: TrustStore = attrs.field(default=UNKNOWN_ROOTS, repr=False, eq=False)
    reaches_trusted_root: bool = False  # the chain leads to a root that this server trusts


class RenewalInfo(msgspec.Struct, frozen=True, kw_only=True):
    """When a CA wants a certificate to be renewed (RFC 9773 section 4.2).

    Times are timezone-aware, and `start` is before `end`.
    """

    start: datetime
    end: datetime
    explanation: str = ""  # URL of a page for people; empty if the CA gives none
    ask_again: float  # seconds until the next poll, clamped to sensible limits


class IssuerMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata in a CA's directory (RFC 8555 section 7.1.1), and the URL of our account at the CA."""

    caa_identities: tuple[str, ...] = ()
    profiles: Mapping[str, str] = {}  # name to description; empty if the CA has none
    renewal_info: bool = False  # whether it supports RFC 9773
    account: str = ""  # URL of our account
    private_ca: bool = False  # whether it signs without validating names
    new_ca_since: int = 0  # when the issuer began to use this CA instead of another, in Unix milliseconds
    other_ca_periods: tuple[tuple[int, int], ...] = ()  # the start and end of each later use of another CA


class TrustBundle(msgspec.Struct, frozen=True, kw_only=True):
    """The trust bundle of a private CA, in PEM: its root certificates (`roots`) and its CRLs (`revoked`).

    The CRLs expire after 14 days, so fetch them daily. `retired_roots` are the roots that must not be trusted again,
    even if a server that was restored from a backup offers them. `intermediates` are the unrevoked CA certificates
    below the roots, which a service needs to verify a client that sends no chain.
    """

    roots: str
    revoked: str  # one CRL for each CA certificate
    retired_roots: tuple[RetiredRoot, ...] = ()
    intermediates: str = ""


@attrs.define
class OrderSlot:
    """A slot for one order. `excluded_seconds` are planned waits, which don't show that the CA is overloaded."""

    excluded_seconds: float = 0.0


class Issuer(Protocol):
    """A CA and our account at that CA, which all nodes share through storage.

    Raises only IssuanceFailed (with the CA's problem document), IssuerRateLimited, IssuerUnavailable and, if the
    account has to be read or written and can't be, StorageUnavailable and StorageDenied. Once the account is loaded,
    storage is needed only if the CA rejects the account.

    An order takes these steps: `place_order` or `find_order`, `get_pending_challenges`, `answer_challenges`,
    `poll_order` until the names are valid, `finalize_order`, `poll_order` until there is a certificate, and
    `download_certificate`. Each step can be repeated, also by another process. The steps that return an order raise
    IssuanceFailed with the CA's reasons if the order can no longer succeed.

    Requests to a busy or unreachable CA are retried, but not after `deadline`, a monotonic time. Callers cancel slower
    calls, and would then not learn the reason.
    """

    @property
    def max_concurrent_orders(self) -> int:
        """The current limit of concurrent orders: `max_orders`, or less if the CA accepts fewer."""

    def acquire_order_slot(self) -> AbstractAsyncContextManager[OrderSlot | None]:
        """Wait for one of the `max_concurrent_orders` slots. Orders are placed inside this block.

        Any task may exit the block. Yields None if the issuer does not measure the duration of orders.
        """

    def count_order_outcome(self) -> AbstractContextManager[None]:
        """Count the order that is carried out in this block, by its outcome."""

    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        """Place an order that no other certificate uses. CAs return the same pending order for the same names."""

    async def find_order(self, url: str, request: OrderRequest, deadline: float) -> CaOrder | None:
        """Return an order that an earlier process has placed, or None if the order is no longer usable."""

    def reserve_order(self, order: CaOrder) -> AbstractContextManager[None]:
        """Reserve an order for one certificate during the block, which lasts until the CA has the CSR."""

    def is_order_awaited(self, order: CaOrder) -> bool:
        """Return whether another certificate waits for a reserved order."""

    async def get_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str, deadline: float
    ) -> Sequence[Challenge]:
        """Return the order's unsolved challenges of a type.

        A failed challenge or authorization is final, whatever the order's status. Raises DomainValidationFailed if the
        CA has rejected this attempt's responses, and otherwise OrderLost.
        """

    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge], deadline: float) -> CaOrder:
        """Ask the CA to validate the challenges, and retry failed attempts. Raises DomainValidationFailed."""

    async def poll_order(self, order: CaOrder, deadline: float) -> CaOrder:
        """Fetch the current status of an order."""

    async def finalize_order(self, order: CaOrder, request: OrderRequest, deadline: float) -> CaOrder:
        """Send the CSR. It is sent again only if the CA has evidently not accepted it.

        A private CA raises InvalidRequest for a CSR with other identities.
        """

    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        """Fetch the certificate. The caller runs the version check."""

    async def abandon_challenges(self, challenges: Sequence[Challenge]) -> None:
        """Tell the CA that the challenges will not be solved. Errors of the CA are ignored."""

    async def check_account(self, deadline: float = math.inf) -> None:
        """Check that the CA responds and accepts our account. Creates the account if there is none yet.

        Raises AcmeDirectoryUnavailable if the check fails before the CA is asked about the account.
        """

    async def check_stored_account(self) -> None:
        """Check that the stored account, if any, can be read. Does not contact the CA."""

    async def revoke_certificate(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", deadline: float = math.inf
    ) -> bool:
        """Revoke a PEM leaf. Return False if the certificate was already revoked or has expired, and True otherwise.

        The request is signed with the account's key, or with the certificate's own key if `private_key` (PEM) is given
        (RFC 8555 section 7.6). `reason` is a code from RFC 5280 section 5.3.1.
        """

    async def fetch_renewal_info(self, certificate_id: str, deadline: float = math.inf) -> RenewalInfo | None:
        """Ask when to renew the certificate with an identifier as in RFC 9773 section 4.1.

        Returns None if the CA offers no renewal information, or none for that certificate.
        """

    async def fetch_metadata(self, deadline: float = math.inf) -> IssuerMetadata:
        """Return the CA's directory metadata. Creates the account if there is none yet."""

    async def fetch_trust_bundle(self) -> TrustBundle | None:
        """Return the roots and CRLs that verify the CA's certificates, or None if the CA publishes them elsewhere."""
