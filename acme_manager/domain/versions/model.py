"""The inputs and the result of the version check."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence

import msgspec

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS, TrustStore
from acme_manager.domain.certificates.names import Identifier


class CaKind(enum.Enum):
    """Which clients trust a CA."""

    PUBLIC = enum.auto()
    STAGING = enum.auto()
    PRIVATE = enum.auto()  # a PKI engine, which signs without validating names
    UNKNOWN = enum.auto()  # any other ACME CA


class IssuingCa(msgspec.Struct, frozen=True, kw_only=True):
    """The CA behind an issuer's name. All roles of a PKI engine have the same `authority`, but each has its `id`."""

    id: str  # as in Certificate.ca
    issuer: str
    authority: str
    kind: CaKind
    purposes: frozenset[str] | None = frozenset({"server"})  # None: unknown


class CurrentVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The version to replace. `chain` is PEM, and empty in previews that don't read storage."""

    certificate: Certificate
    chain: str = ""
    ca: IssuingCa | None = None  # None: imported, or from a deleted issuer
    is_withdrawn: bool = False  # revoked, below a retired root, or with a compromised key


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A possible next version, with the requested `names`. `chain` is PEM, or None if the version is only planned.

    `omitted_names` are wanted too, but the order has left them out (domain/renewal/omitted_names.py).
    """

    names: Sequence[Identifier]
    omitted_names: Sequence[Identifier] = ()
    ca: IssuingCa | None = None  # None: imported
    chain: str | None = None
    public_key: bytes = b""  # of the CSR; empty if there is no CSR
    csr: bytes = b""  # DER, as sent to the CA
    trust: TrustStore = UNKNOWN_ROOTS
    reaches_trusted_root: bool = False  # the chain leads to a root that this server trusts
    is_key_compromised: bool = False
    is_revoked: bool = False


class FlawKind(enum.StrEnum):
    """The ways in which a candidate can be wrong, or worse than the current version."""

    COMPROMISED_KEY = "compromised_key"
    UNREADABLE = "unreadable"
    WRONG_KEY = "wrong_key"
    UNREQUESTED_IDENTITY = "unrequested_identity"
    REVOKED = "revoked"
    MISSING_NAME = "missing_name"
    UNUSABLE_NAME = "unusable_name"
    EARLIER_VERSION = "earlier_version"
    NOT_YET_VALID = "not_yet_valid"
    INVALID_CHAIN = "invalid_chain"
    INCOMPLETE_CHAIN = "incomplete_chain"
    NOT_FOR_SERVERS = "not_for_servers"
    EXPIRES_SOON = "expires_soon"
    NAME_IN_USE = "name_in_use"
    OTHER_CA = "other_ca"  # the server can't tell whether clients trust that CA
    LESS_TRUSTED = "less_trusted"


COMPROMISED_KEY_REASON = (
    "the key is compromised (exposed, or its certificate was revoked for keyCompromise or by the key's holder): "
    "create another key and send a new CSR for it"
)
TRUST_FLAWS = frozenset({FlawKind.OTHER_CA, FlawKind.LESS_TRUSTED})
CONFIRMABLE_FLAWS = frozenset(FlawKind) - {
    FlawKind.COMPROMISED_KEY,
    FlawKind.REVOKED,
    FlawKind.UNREADABLE,  # no service can load such a certificate, or a certificate for another key
    FlawKind.WRONG_KEY,
    FlawKind.UNREQUESTED_IDENTITY,  # a confirmation would bypass the access rules for names
}


class Hold(enum.Enum):
    """How long a flaw keeps a candidate from becoming current, unless a person accepts the flaw."""

    ALWAYS = enum.auto()  # the candidate is not what was requested
    WHILE_CURRENT_WORKS = enum.auto()  # clients reject the candidate, or soon will
    UNTIL_DEADLINE = enum.auto()  # some clients may reject the candidate, which is better than an expiry
    NEVER = enum.auto()  # the current version has the same flaw


class Flaw(msgspec.Struct, frozen=True):
    """A flaw of a candidate. `reason` has no final period. `names` are the names that the candidate lacks."""

    kind: FlawKind
    hold: Hold
    reason: str
    names: tuple[str, ...] = ()


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """All `flaws` of a candidate, the gravest first. The candidate may become current if no flaw is `blocking`.

    `tolerated` are the flaws that nobody has accepted, and that pass because the current version is no better.
    """

    flaws: Sequence[Flaw] = ()
    blocking: Sequence[Flaw] = ()
    tolerated: Sequence[Flaw] = ()
    current_works: bool = False

    @property
    def is_confirmable(self) -> bool:
        """Whether a person can accept all blocking flaws."""
        return all(flaw.kind in CONFIRMABLE_FLAWS for flaw in self.blocking)

    @property
    def lost_names(self) -> Sequence[str]:
        """The names in use for which the candidate is not valid."""
        return [name for flaw in self.flaws if flaw.kind is FlawKind.NAME_IN_USE for name in flaw.names]

    def list_reasons(self, kinds: Collection[FlawKind]) -> list[str]:
        """Return the reasons of all flaws of these kinds."""
        return [flaw.reason for flaw in self.flaws if flaw.kind in kinds]
