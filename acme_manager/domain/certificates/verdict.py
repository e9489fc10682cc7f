"""The verdict on a certificate that an address has served: codes, and the facts that belong to the codes."""

from __future__ import annotations

import enum
from collections.abc import Container
from datetime import datetime

import msgspec


class VerdictCode(enum.StrEnum):
    """What a client gets from an address, from worst to best."""

    # Clients reject the connection.
    WRONG_NAME = "wrong_name"
    EXPIRED = "expired"
    REVOKED = "revoked"
    NOT_FOR_SERVERS = "not_for_servers"
    SELF_SIGNED = "self_signed"
    ROOT_RETIRED = "root_retired"
    INVALID = "invalid"  # not yet valid, a precertificate, or a name that the CA may not certify
    CHAIN_EXPIRED = "chain_expired"
    CHAIN_INVALID = "chain_invalid"  # a CA certificate is unreadable or revoked, or may not sign
    CHAIN_INCOMPLETE = "chain_incomplete"
    # Another certificate was expected.
    OUTDATED = "outdated"
    OTHER_CERTIFICATE = "other_certificate"
    # The outcome depends on the client.
    COMMON_NAME_ONLY = "common_name_only"  # the name is not in subjectAltName
    UNKNOWN_ROOT = "unknown_root"

    OK = "ok"


CHAIN_CODES = frozenset({VerdictCode.CHAIN_EXPIRED, VerdictCode.CHAIN_INVALID, VerdictCode.CHAIN_INCOMPLETE})
REJECTION_CODES = CHAIN_CODES | {
    VerdictCode.WRONG_NAME,
    VerdictCode.EXPIRED,
    VerdictCode.REVOKED,
    VerdictCode.NOT_FOR_SERVERS,
    VerdictCode.SELF_SIGNED,
    VerdictCode.ROOT_RETIRED,
    VerdictCode.INVALID,
}


class Fault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault of a served certificate. `reason` is a clause for display, on which no decision may depend."""

    code: VerdictCode
    reason: str
    missing_ca: str = ""  # the name of the CA at which the path to a trusted root breaks off (RFC 4514)


class Verdict(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All faults of the certificate and chain that a client has received for `name`."""

    name: str = ""
    faults: tuple[Fault, ...] = ()
    serial: str  # lower-case hex without separators
    not_after: datetime
    # The validity of the first certificate in the path to expire, which may be a CA certificate.
    path_not_before: datetime
    path_not_after: datetime

    @property
    def code(self) -> VerdictCode:
        """The code of the worst fault, or OK."""
        return next((code for code in VerdictCode if self.has(code)), VerdictCode.OK)

    @property
    def is_rejected(self) -> bool:
        """Whether clients reject the connection."""
        return self.has(*REJECTION_CODES)

    @property
    def chain_fault(self) -> Fault | None:
        """The first fault that the server can fix by sending other CA certificates."""
        return next((fault for fault in self.faults if fault.code in CHAIN_CODES), None)

    def has(self, *codes: VerdictCode) -> bool:
        """Return True if a fault has one of these codes."""
        return any(fault.code in codes for fault in self.faults)

    def describe(self, codes: Container[VerdictCode]) -> str:
        """Return the reasons of the faults with these codes; empty if there is no such fault."""
        return "; ".join(fault.reason for fault in self.faults if fault.code in codes)
