"""Declares the records of private CAs. Revocations and retirements are facts, which a restore merges.

Revocations are too many for the shared map. If storage is rolled back under running nodes, they come back from the
engine, or from the CRLs that the leader and the agents have (recovery.py).
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import msgspec

from acme_manager.common.storage import keys
from acme_manager.domain.relations import HISTORY, STANDALONE
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey

EXPIRED_SERIALS_RETENTION = timedelta(days=90)
"""How long the server can tell an agent that a serial number has left the CRL because its certificate expired."""
_BEGIN_CERTIFICATE = "-----BEGIN CERTIFICATE-----"


class CrlAddition(msgspec.Struct, frozen=True, kw_only=True):
    """Serial numbers that an engine can't revoke, because it has no certificates for them.

    `pem` is a CRL of the CA with only these entries, which expired a second after it was signed. Nodes merge it into
    the engine's CRL until the CA expires.
    """

    crl_scope: str
    pem: str
    ca_expiry: datetime


class ExpiredSerials(msgspec.Struct, frozen=True, kw_only=True):
    """Serial numbers that have left a CRL because their certificates expired, or by `--drop-revocations`."""

    serials: str  # in hex, separated by spaces: OpenBao limits the number of strings in a request
    noticed_at: datetime


class PemRecord(msgspec.Struct, frozen=True):
    """One or more PEM blocks."""

    pem: str


class RevokedCertificate(msgspec.Struct, frozen=True, omit_defaults=True):
    """The copy of a revoked certificate. `revoked_at` is in Unix seconds; 0 if unknown."""

    pem: str
    revoked_at: int = 0


class Fingerprints(msgspec.Struct, frozen=True):
    """SHA-256 fingerprints of roots."""

    fingerprints: tuple[str, ...]


class ChangeToken(msgspec.Struct, frozen=True):
    """A random value that changes with the CRLs and the roots."""

    version: str


def merge_revoked_certificates(*copies: RevokedCertificate) -> RevokedCertificate:
    """Return the copy with the earliest known time. The certificates are equal, unless a copy is truncated."""
    return min(copies, key=lambda copy: (-len(copy.pem), not copy.revoked_at, copy.revoked_at))


def merge_roots(stored: PemRecord | None, other: PemRecord) -> PemRecord:
    """Return the union of two lists of roots."""
    pem = stored.pem + other.pem if stored else other.pem
    return PemRecord(_BEGIN_CERTIFICATE.join(dict.fromkeys(pem.split(_BEGIN_CERTIFICATE))))


def merge_fingerprints(stored: Fingerprints | None, other: Fingerprints) -> Fingerprints:
    """Return the union of two lists of fingerprints."""
    earlier = stored.fingerprints if stored else ()
    return Fingerprints(tuple(dict.fromkeys((*earlier, *other.fingerprints))))


BUILTIN_CA = Declaration[PemRecord](
    kind=keys.PRIVATE_CA,
    title="Keys and certificates of the built-in CA",
    entry_type=PemRecord,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Forever"),
    references=STANDALONE,
)
REVOKED_CERTIFICATES = Declaration[RevokedCertificate](
    kind=keys.PRIVATE_CA_REVOKED,
    title="Revoked certificates of private CAs",
    entry_type=RevokedCertificate,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Until the certificate has expired and left the CRL"),
    references=HISTORY,
    merge=merge_revoked_certificates,
)
CRL_ADDITIONS = Declaration[CrlAddition](
    kind=keys.CA_CRL_ADDITION,
    title="Revoked serial numbers of private CAs",
    entry_type=CrlAddition,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Until the CA expires", lambda addition, now: addition.ca_expiry < now),
    references=HISTORY,
    merge=lambda *copies: max(copies, key=lambda copy: len(copy.pem)),  # equal, unless a copy is truncated
)
EXPIRED_SERIALS = Declaration[ExpiredSerials](
    kind=keys.CA_EXPIRED_SERIALS,
    title="Expired serial numbers of private CAs",
    entry_type=ExpiredSerials,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("90 days", lambda expired, now: expired.noticed_at + EXPIRED_SERIALS_RETENTION < now),
    references=HISTORY,
)
CHANGE_TOKEN = Declaration[ChangeToken](
    kind=keys.CA_VERSION,
    title="Change markers of private CAs",
    entry_type=ChangeToken,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Until the next change"),
    references=STANDALONE,
)
RETIRED_ROOTS = Declaration[PemRecord](
    kind=keys.CA_RETIRED_ROOTS,
    title="Retired roots of private CAs",
    entry_type=PemRecord,
    layout=RecordPerKey(field=None),
    sharing=ShareValues("retired-roots/"),
    retention=Retention("Forever"),
    references=HISTORY,
    merge=merge_roots,
    is_optional=True,
)
LOST_ROOTS = Declaration[Fingerprints](
    kind=keys.CA_LOST_ROOTS,
    title="Lost roots of private CAs",
    entry_type=Fingerprints,
    layout=RecordPerKey(field=None),
    sharing=ShareValues("lost-roots/"),
    retention=Retention("Forever"),
    references=HISTORY,
    merge=merge_fingerprints,
    is_optional=True,
)
ALL_DECLARATIONS: tuple[Declaration[Any], ...] = (
    BUILTIN_CA,
    REVOKED_CERTIFICATES,
    CRL_ADDITIONS,
    EXPIRED_SERIALS,
    CHANGE_TOKEN,
    RETIRED_ROOTS,
    LOST_ROOTS,
)
