"""Accounts and orders of ACME clients, and the formats of their records."""

from __future__ import annotations

import enum
import hashlib
from datetime import datetime, timedelta

import msgspec

from acme_manager.acme_server.problems import Refusal
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.keys import csr_content
from acme_manager.domain.names import Identifier, parse_identifier
from acme_manager.domain.renewal_plan import life_of
from acme_manager.domain.times import milliseconds

READY_FOR = timedelta(days=1)  # until its client finalizes it
KEPT_FOR = timedelta(days=7)  # after that


class AccountStatus(enum.StrEnum):
    """Statuses of an account (RFC 8555 section 7.1.6)."""

    VALID = "valid"
    DEACTIVATED = "deactivated"


class AcmeAccount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An account: a client's key, and the token whose rights it has. `id` is the thumbprint of its first key."""

    id: str
    key: str  # a JWK, as jws.read_key returns it
    token: str = ""  # ID; empty until an administrator has approved the account
    owner: str = ""  # the token's username
    status: AccountStatus = AccountStatus.VALID
    contact: tuple[str, ...] = ()
    client: str = ""  # its User-Agent when it registered
    created_at: int = 0  # Unix milliseconds
    ended_at: int = 0  # when we noticed that it was deactivated or that its token is gone; 0: it has not ended


class OrderStatus(enum.StrEnum):
    """Statuses of an order; ours are never `pending`, since all names that a token may have are valid."""

    READY = "ready"
    PROCESSING = "processing"
    VALID = "valid"
    INVALID = "invalid"


class AcmeOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An order. Times are Unix milliseconds, 0 if it has not happened."""

    id: str
    account: str  # ID
    issuer: str
    names: tuple[str, ...]
    certificate: str  # the key of the certificate that it creates or renews
    profile: str = ""
    days: int = 0  # the lifetime that the client asks for, if the CA lets it
    not_after: int = 0  # the exact expiry that the client asks for, which `days` approximates
    granted_not_after: int = 0  # that expiry within the issuer's `max_days`; once issued, the certificate's own
    replaces: str = ""  # as the client sent it (RFC 9773 section 5)
    client: str = ""  # the program that ordered it, with its version
    created_at: int
    finalized_at: int = 0
    csr: str = ""  # as in CertificateParams; only while it is processed
    content: str = ""  # content_of its CSR
    kept_back: bool = False  # the CA gets no CSR until a node says that it has the client; see AcmeOrders.is_lost
    serial: str = ""  # of the certificate, in hex
    error: Refusal | None = None

    @property
    def identifiers(self) -> tuple[Identifier, ...]:
        """Its names, in the client's order."""
        return tuple(map(parse_identifier, self.names))

    @property
    def shows_errors(self) -> bool:
        """Whether its client shows the error of an order, and not only those of requests."""
        return not self.client.startswith(("CertbotACMEClient/", "cert-manager"))

    @property
    def expires_at(self) -> int:
        """When it is forgotten."""
        begun, kept = (self.finalized_at, KEPT_FOR) if self.finalized_at else (self.created_at, READY_FOR)
        return begun + int(kept.total_seconds() * 1000)

    @property
    def status(self) -> OrderStatus:
        """Its status. It expires by being forgotten, which a clock that is ahead for a minute does not cause."""
        if self.error is not None:
            return OrderStatus.INVALID
        if self.serial:
            return OrderStatus.VALID
        return OrderStatus.PROCESSING if self.finalized_at else OrderStatus.READY


def order_of(certificate: Certificate, now: datetime) -> AcmeOrder:
    """Return the order that a certificate is from, or that it is to come from: storage has no other record of it."""
    at = certificate.issued_at or milliseconds(now)
    return AcmeOrder(
        id=certificate.acme_order,
        account=certificate.acme_account,
        issuer=certificate.issuer,
        names=tuple(one.value for one in certificate.identifiers),
        certificate=certificate.id.key,
        profile=certificate.profile,
        days=certificate.days,
        not_after=certificate.acme_not_after,
        granted_not_after=expiry_of(certificate) if certificate.acme_not_after else 0,
        client=certificate.acme_client,
        created_at=at,
        finalized_at=at,
        csr="" if certificate.serial else certificate.csr,
        content=content_of(certificate.csr),
        serial=certificate.serial,
    )


def expiry_of(certificate: Certificate) -> int:
    """Return when a certificate expires, in Unix milliseconds; 0 if it has not been issued."""
    life = life_of(certificate)
    return milliseconds(life.end) if life else 0


def content_of(csr: str) -> str:
    """Return a hash of what a CSR asks for. Raises InvalidRequest."""
    return hashlib.sha256(csr_content(csr).encode()).hexdigest()
