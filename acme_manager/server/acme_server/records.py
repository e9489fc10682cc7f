"""Accounts and orders of ACME clients, and the formats of their records."""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Mapping
from datetime import datetime, timedelta

import msgspec

from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.keys import extract_csr_signed_content
from acme_manager.domain.certificates.names import Identifier, parse_identifier
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.problems import StoredAcmeProblem

READY_ORDER_RETENTION = timedelta(days=1)  # for the client to finalize an order
FINALIZED_ORDER_RETENTION = timedelta(days=7)


class AcmeAccountStatus(enum.StrEnum):
    """The status of an ACME client's account (RFC 8555 section 7.1.6)."""

    VALID = "valid"
    DEACTIVATED = "deactivated"


class AcmeAccount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An ACME client's account: its key, and the token whose permissions it has.

    `id` is the thumbprint of the account's first key.
    """

    id: str
    key: str  # a JWK, as jws.canonicalize_jwk returns it
    token: str = ""  # ID; empty until an administrator has approved the account
    owner: str = ""  # the token's username
    status: AcmeAccountStatus = AcmeAccountStatus.VALID
    contact: tuple[str, ...] = ()
    client: str = ""  # the User-Agent at registration
    created_at: int = 0  # Unix milliseconds
    ended_at: int = 0  # when its deactivation or the loss of its token was noticed; 0: still active
    origin: CredentialOrigin | None = None  # who obtained the EAB credentials or approved the account; None: unknown
    generation: int = 0  # the token's `account_generation` at the registration

    def was_ended_with_secret(self, token: Token) -> bool:
        """Return True if the account was ended when its token got a new secret."""
        return self.generation < token.provenance.account_generation


class AcmeOrderStatus(enum.StrEnum):
    """The status of a client's order. It is never `pending`, since all names that a token allows are authorized."""

    READY = "ready"
    PROCESSING = "processing"
    VALID = "valid"
    INVALID = "invalid"


class AcmeOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An order from an ACME client. Times are Unix milliseconds, or 0 if the event has not happened."""

    id: str
    account: str  # ID
    issuer: str
    names: tuple[str, ...]
    certificate: str  # the key of the certificate that the order creates or renews
    profile: str = ""
    days: int = 0  # the lifetime that the client requests, if the CA allows a choice
    not_after: int = 0  # the exact expiry that the client asks for, which `days` approximates
    granted_not_after: int = 0  # that expiry within the issuer's `max_days`; once issued, the certificate's own
    replaces: str = ""  # as the client sent it (RFC 9773 section 5)
    client: str = ""  # the client program, with its version
    created_at: int
    finalized_at: int = 0
    csr: str = ""  # as in CertificateParams; only while the order is processing
    content: str = ""  # see hash_csr_content
    # The CA gets no CSR until a node reports that the client is waiting; see AcmeOrderTable.has_lost_client.
    csr_withheld: bool = msgspec.field(default=False, name="kept_back")
    serial: str = ""  # of the certificate, in hex
    error: StoredAcmeProblem | None = None

    @property
    def identifiers(self) -> tuple[Identifier, ...]:
        """The order's names, in the sequence in which the client sent them."""
        return tuple(map(parse_identifier, self.names))

    @property
    def audit_subject(self) -> Ref:
        """The subject of an audit entry about the order. Only the CSR determines the ID of the certificate."""
        if self.finalized_at:
            owner = CertificateId.from_key(self.certificate).owner
            return Ref(kind=ObjectKind.CERTIFICATE, name=self.certificate, owner=owner)
        return Ref(kind=ObjectKind.ACME_ORDER, name=" ".join(self.names))

    @property
    def audit_fields(self) -> dict[str, str]:
        """The further fields of an audit entry about the order."""
        return {
            "names": " ".join(self.names),
            "issuer": self.issuer,
            "order_id": self.id,
            "detail": f"order: {self.id}",
        }

    @property
    def expires_at(self) -> int:
        """When the order is deleted, in Unix milliseconds."""
        if self.finalized_at:
            return self.finalized_at + int(FINALIZED_ORDER_RETENTION.total_seconds() * 1000)
        return self.created_at + int(READY_ORDER_RETENTION.total_seconds() * 1000)

    @property
    def status(self) -> AcmeOrderStatus:
        """The order's status. An order expires only by deletion, so a clock that is briefly ahead can't expire it."""
        if self.error is not None:
            return AcmeOrderStatus.INVALID
        if self.serial:
            return AcmeOrderStatus.VALID
        return AcmeOrderStatus.PROCESSING if self.finalized_at else AcmeOrderStatus.READY


class LastKnownCaMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a CA's directory that this server's directory repeats."""

    ca_dir_url: str
    caa_identities: tuple[str, ...]
    profiles: Mapping[str, str]


def reconstruct_order_from_certificate(certificate: Certificate, now: datetime) -> AcmeOrder:
    """Rebuild the order that a certificate was or will be issued for: storage has no other record of the order."""
    timestamp = certificate.issued_at or to_unix_milliseconds(now)
    return AcmeOrder(
        id=certificate.acme_order,
        account=certificate.acme_account,
        issuer=certificate.issuer,
        names=tuple(identifier.value for identifier in certificate.identifiers),
        certificate=certificate.id.key,
        profile=certificate.profile,
        days=certificate.days,
        not_after=certificate.acme_not_after,
        granted_not_after=get_expiry_milliseconds(certificate) if certificate.acme_not_after else 0,
        client=certificate.acme_client,
        created_at=timestamp,
        finalized_at=timestamp,
        csr="" if certificate.serial else certificate.csr,
        content=hash_csr_content(certificate.csr),
        serial=certificate.serial,
    )


def get_expiry_milliseconds(certificate: Certificate) -> int:
    """Return when a certificate expires, in Unix milliseconds; 0 if it has not been issued."""
    validity = get_validity_period(certificate)
    return to_unix_milliseconds(validity.end) if validity else 0


def hash_csr_content(csr: str) -> str:
    """Return a hash of the content that a CSR requests. Raises InvalidRequest."""
    return hashlib.sha256(extract_csr_signed_content(csr).encode()).hexdigest()
